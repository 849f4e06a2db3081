//! Checks that the top-level modules of a crate have no import cycles.
//!
//! A top-level module is `src/a.rs`, or `src/a/` with everything in it. Cycles inside one are allowed. An item that the
//! crate root re-exports belongs to the module that defines it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;

use super::Violation;
use super::paths::paths;
use super::source::{SourceFile, is_generated};

/// The crates that are checked. Never remove one.
const LAYERED_CRATES: &[&str] = &[
    "sinew_api",
    "api_server",
    "base",
    "bench",
    "check",
    "check_cluster",
    "connect",
    "ctl",
    "durable",
    "edge",
    "etcd_files",
    "explore",
    "fake_server",
    "fuzz",
    "job_service",
    "jobs",
    "member",
    "mvcc",
    "node",
    "offline",
    "placement",
    "platform",
    "procedures",
    "server",
    "sinew",
    "storage",
    "tls",
    "txn",
    "watch_hub",
];

/// For each module the modules that it imports, each with the file and line of the first import.
type Imports = BTreeMap<String, BTreeMap<String, (PathBuf, usize)>>;

/// The cycles of the layered crates.
#[must_use]
pub fn check(files: &[SourceFile]) -> Vec<Violation> {
    LAYERED_CRATES.iter().flat_map(|name| cycles(&imports(files, name))).collect()
}

/// Short cycles first, and none that shares an import with one before it: a single wrong `use` is a single violation.
fn cycles(imports: &Imports) -> Vec<Violation> {
    let pairs = imports.iter().flat_map(|(from, targets)| targets.keys().map(move |to| (from.as_str(), to.as_str())));
    let mut cycles: Vec<Vec<&str>> =
        pairs.filter_map(|(from, to)| Some([&[from], shortest_path(imports, to, from)?.as_slice()].concat())).collect();
    cycles.sort_by_key(Vec::len);
    let mut reported = BTreeSet::new();
    let mut violations = Vec::new();
    for cycle in &cycles {
        if cycle.windows(2).all(|edge| !reported.contains(edge)) {
            reported.extend(cycle.windows(2));
            violations.push(violation(imports, cycle));
        }
    }
    violations
}

/// The modules from `from` to `to`, both included.
fn shortest_path<'a>(imports: &'a Imports, from: &'a str, to: &str) -> Option<Vec<&'a str>> {
    let mut seen = BTreeSet::from([from]);
    let mut ways = VecDeque::from([vec![from]]);
    while let Some(way) = ways.pop_front() {
        let last = *way.last()?;
        if last == to {
            return Some(way);
        }
        for next in imports.get(last).into_iter().flat_map(BTreeMap::keys).filter(|next| seen.insert(next)) {
            ways.push_back([way.as_slice(), &[next.as_str()]].concat());
        }
    }
    None
}

/// `cycle` begins and ends with the same module.
fn violation(imports: &Imports, cycle: &[&str]) -> Violation {
    let places: Vec<&(PathBuf, usize)> = cycle.windows(2).map(|pair| &imports[pair[0]][pair[1]]).collect();
    let named: Vec<String> = places.iter().map(|(path, line)| format!("{}:{line}", path.display())).collect();
    let message = format!("import cycle: {} ({})", cycle.join(" → "), named.join(", "));
    Violation::new(&places[0].0, places[0].1, message)
}

/// The imports between the top-level modules of the crate `name`, tests and generated code excluded.
fn imports(files: &[SourceFile], name: &str) -> Imports {
    let files: Vec<(Vec<&str>, &SourceFile)> = files
        .iter()
        .filter(|file| file.crate_name() == name && !file.is_test_file() && !is_generated(&file.path))
        .filter_map(|file| Some((module(file)?, file)))
        .collect();
    let modules: BTreeSet<&str> = files.iter().filter_map(|(module, _)| module.first().copied()).collect();
    let exports = exports(&files, &modules);
    let mut imports = Imports::new();
    for (module, file) in &files {
        let Some(from) = module.first() else { continue };
        for (line, path) in paths(file, &["crate", "super"]) {
            let Some(item) = below_root(module, &path) else { continue };
            let Some(to) = modules.get(item).copied().or_else(|| exports.get(item).map(String::as_str)) else {
                continue;
            };
            if to != *from && !file.is_test_line(line) {
                let targets = imports.entry((*from).to_owned()).or_default();
                targets.entry(to.to_owned()).or_insert_with(|| (file.path.clone(), line));
            }
        }
    }
    imports
}

/// The module that a file is, from the root of its crate: `["a", "b"]` for `src/a/b.rs`, nothing for the root.
fn module(file: &SourceFile) -> Option<Vec<&str>> {
    let path = file.path.to_str()?.strip_prefix("crates/")?.split_once("/src/")?.1.strip_suffix(".rs")?;
    let mut module: Vec<&str> = path.split('/').collect();
    module.pop_if(|last| matches!(*last, "lib" | "main" | "mod"));
    Some(module)
}

/// Items that the root takes out of the modules, each with its module.
fn exports(files: &[(Vec<&str>, &SourceFile)], modules: &BTreeSet<&str>) -> BTreeMap<String, String> {
    let modules: Vec<&str> = modules.iter().copied().collect();
    let roots = files.iter().filter(|(module, _)| module.is_empty());
    let named = roots.flat_map(|(_, file)| paths(file, &modules));
    named
        .filter_map(|(_, path)| {
            let (owner, item) = (path.split("::").next()?, path.rsplit("::").next()?);
            Some((item.to_owned(), owner.to_owned()))
        })
        .collect()
}

/// What a path that `module` writes names directly below the root of the crate. Modules within a file are not counted.
fn below_root<'a>(module: &[&'a str], path: &'a str) -> Option<&'a str> {
    let mut parts = path.split("::").peekable();
    if parts.next_if_eq(&"crate").is_some() {
        return parts.next();
    }
    let mut depth = module.len();
    while parts.next_if_eq(&"super").is_some() {
        depth = depth.saturating_sub(1);
    }
    if depth == 0 { parts.next() } else { module.first().copied() }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cycles of a crate whose files below `src` are given with their text.
    fn found(files: &[(&str, &str)]) -> Vec<String> {
        let file = |(path, text): &(&str, &str)| SourceFile::new(format!("crates/core/base/src/{path}"), *text);
        let files: Vec<SourceFile> = files.iter().map(file).collect();
        check(&files).into_iter().map(|violation| violation.message).collect()
    }

    #[test]
    fn a_cycle_is_found_in_every_form_of_import() {
        let cycle = "import cycle: a → b → a (crates/core/base/src/a.rs:2, crates/core/base/src/b/c.rs:1)";
        for back in ["use crate::a::A;", "use super::super::a::A;", "use crate::{a, d};", "fn f() { crate::a::g() }"] {
            assert_eq!(found(&[("a.rs", "//! A.\nuse super::b;"), ("b/c.rs", back)]), [cycle], "{back}");
        }
        let root = "mod a;\nmod b;\npub use a::{A, G};";
        assert_eq!(found(&[("lib.rs", root), ("a.rs", "\nuse super::b;"), ("b/c.rs", "use crate::A;")]), [cycle]);
    }

    #[test]
    fn an_indirect_cycle_is_found_once() {
        let mut files = vec![("a.rs", "use crate::b;"), ("b.rs", "use crate::c;"), ("c/mod.rs", "use super::a;")];
        assert!(found(&files)[0].contains("cycle: a → b → c → a ("), "{:?}", found(&files));
        files.push(("c/d.rs", "use crate::b;"));
        assert_eq!(found(&files).len(), 1, "both go from b to c");
        assert!(found(&files)[0].contains("cycle: b → c → b ("), "{:?}", found(&files));
    }

    #[test]
    fn layers_tests_and_the_inside_of_a_module_are_allowed() {
        let test = "#[cfg(test)]\nmod tests {\n use crate::a;\n}\n";
        let inside = "use super::d; use crate::b::d; // crate::a";
        let files = [("a.rs", "use crate::b;"), ("b/mod.rs", test), ("b/c.rs", inside), ("b/d.rs", "use super::c;")];
        assert!(found(&files).is_empty(), "{:?}", found(&files));
        assert!(found(&[("a.rs", "use crate::b;"), ("b_tests.rs", "use crate::a;")]).is_empty());
    }
}
