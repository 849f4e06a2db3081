//! Builds a Debian package: an `ar` archive of the format version, the control files and the data.
//!
//! The maintainer scripts for installation, upgrade and removal are in `packaging/debian`.

use std::io::Write as _;
use std::path::Path;

use super::archive::{Item, gzip, tar_gz};
use super::{Pages, Release, elf, read};

/// The default maintainer. `DEBFULLNAME` and `DEBEMAIL` override it, as with Debian's own tools.
const MAINTAINER: (&str, &str) = ("The authors of Sinew", "sinew@localhost");

const DESCRIPTION: &str = "strongly consistent key-value store that speaks the etcd v3 API
 Sinew replicates small, critical data across machines: configuration,
 locks, leases, elections. Every acknowledged write is on the disks of a
 majority. Any etcd v3 client works unchanged; server, client and tools
 are one program.";

/// The package as it is written to a file.
pub(super) fn package(
    root: &Path,
    release: &Release,
    program: &[u8],
    pages: &Pages,
    licences: &[u8],
) -> Result<Vec<u8>, String> {
    let items = files(root, release, program, pages, licences)?;
    let scripts = root.join("packaging/debian");
    let control = [
        Item::file("control", control(release, program, &items)?.into_bytes()),
        Item::file("conffiles", b"/etc/default/sinew\n".to_vec()),
        Item::program("postinst", read(&scripts.join("postinst"))?),
        Item::program("prerm", read(&scripts.join("prerm"))?),
        Item::program("postrm", read(&scripts.join("postrm"))?),
    ];
    let mut package = b"!<arch>\n".to_vec();
    member(&mut package, "debian-binary", release.seconds, b"2.0\n")?;
    member(&mut package, "control.tar.gz", release.seconds, &tar_gz(&control, release.seconds)?)?;
    member(&mut package, "data.tar.gz", release.seconds, &tar_gz(&items, release.seconds)?)?;
    Ok(package)
}

/// Everything the package puts onto a machine.
fn files(root: &Path, release: &Release, program: &[u8], pages: &Pages, licences: &[u8]) -> Result<Vec<Item>, String> {
    let packaging = root.join("packaging");
    let documents = Path::new("usr/share/doc/sinew");
    let mut items = vec![
        Item::program("usr/bin/sinew", program.to_vec()),
        Item::file("etc/default/sinew", read(&packaging.join("sinew.default"))?),
        Item::file("usr/share/bash-completion/completions/sinew", pages.bash.clone()),
        Item::file("usr/share/zsh/vendor-completions/_sinew", pages.zsh.clone()),
        Item::file("usr/share/fish/vendor_completions.d/sinew.fish", pages.fish.clone()),
        Item::file(documents.join("copyright"), read(&packaging.join("debian/copyright"))?),
        Item::file(documents.join("licences.gz"), gzip(licences)?),
        Item::file(documents.join("changelog.gz"), gzip(&read(&root.join("CHANGELOG.md"))?)?),
        Item::file(documents.join("changelog.Debian.gz"), gzip(changelog(release).as_bytes())?),
    ];
    for unit in super::UNITS {
        items.push(Item::file(Path::new("usr/lib/systemd/system").join(unit), read(&packaging.join(unit))?));
    }
    for (path, bytes) in &pages.documentation {
        items.push(Item::file(documents.join(path), bytes.clone()));
    }
    for (name, page) in &pages.manual {
        items.push(Item::file(Path::new("usr/share/man/man1").join(format!("{name}.gz")), gzip(page)?));
    }
    Ok(items)
}

fn control(release: &Release, program: &[u8], items: &[Item]) -> Result<String, String> {
    let kilobytes: usize = items.iter().map(|item| item.bytes.len().div_ceil(1024)).sum();
    Ok(format!(
        "Package: sinew\nVersion: {}\nArchitecture: {}\nMaintainer: {}\nInstalled-Size: {kilobytes}\n\
         Depends: adduser, libc6 (>= {}), libgcc-s1\nRecommends: ca-certificates\n\
         Section: database\nPriority: optional\nDescription: {DESCRIPTION}\n",
        release.version,
        release.architecture.debian(),
        maintainer(),
        elf::c_library(program)?,
    ))
}

/// A changelog in Debian's format that refers to the upstream changelog.
fn changelog(release: &Release) -> String {
    let (version, date) = (&release.version, &release.date);
    let (first, last) =
        (format!("sinew ({version}) unstable; urgency=medium"), format!(" -- {}  {date}", maintainer()));
    format!("{first}\n\n  * See changelog.gz.\n\n{last}\n")
}

fn maintainer() -> String {
    let variable = |name: &str, default: &str| std::env::var(name).unwrap_or_else(|_| default.to_owned());
    format!("{} <{}>", variable("DEBFULLNAME", MAINTAINER.0), variable("DEBEMAIL", MAINTAINER.1))
}

/// Adds one file to an `ar` archive: a header of sixty columns, then the bytes, filled up to an even number.
fn member(archive: &mut Vec<u8>, name: &str, seconds: u64, bytes: &[u8]) -> Result<(), String> {
    let (owner, mode, size) = (0, 100_644, bytes.len());
    writeln!(archive, "{name:<16}{seconds:<12}{owner:<6}{owner:<6}{mode:<8}{size:<10}`")
        .and_then(|()| archive.write_all(bytes))
        .and_then(|()| archive.write_all(if size % 2 == 1 { b"\n" } else { b"" }))
        .map_err(|cause| format!("packing {name}: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_purge_deletes_the_settings_that_the_units_read() {
        let packaging = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging");
        let script = std::fs::read_to_string(packaging.join("debian/postrm")).expect("the script");
        let deleted: Vec<_> =
            script.lines().filter(|it| it.trim().starts_with("rm ")).flat_map(|it| it.split(' ')).collect();
        // dpkg itself deletes the settings of the member.
        for name in ["sinew-backup", "sinew-migrate"] {
            let unit = std::fs::read_to_string(packaging.join(format!("{name}.service"))).expect("a unit");
            let settings = unit.lines().find_map(|line| line.strip_prefix("EnvironmentFile=")).expect("a file");
            assert!(deleted.contains(&settings.trim_start_matches('-')), "{settings}");
        }
    }

    #[test]
    fn members_of_an_archive_have_headers_of_sixty_bytes_and_begin_at_even_offsets() {
        let mut archive = Vec::new();
        member(&mut archive, "debian-binary", 1_700_000_000, b"2.0").expect("memory");
        member(&mut archive, "control.tar.gz", 1_700_000_000, b"ab").expect("memory");
        let first = "debian-binary   1700000000  0     0     100644  3         `\n2.0\n";
        let second = "control.tar.gz  1700000000  0     0     100644  2         `\nab";
        assert_eq!(String::from_utf8(archive).expect("text"), format!("{first}{second}"));
        assert_eq!((first.len(), second.len()), (64, 62));
    }
}
