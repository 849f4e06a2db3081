//! Users and roles: which changes are allowed, and how permissions are checked when a command is applied.

use std::assert_matches;

use base::{ClusterVersion, LeaseId};
use mvcc::{
    AuthChange, ByUser, Command, Compare, CompareResult, CompareTarget, Engine as _, Identity, LeaseGrant, LeaseRevoke,
    Op, OutcomeResult, Permission, Put, RangeRequest, Reject, Secret, Span, Txn,
};

use crate::store::{Store, bytes, compact, compare, delete, delete_of, get, put, put_leased, put_of, span, success};

fn text(text: &str) -> String {
    text.to_owned()
}

fn user_add(name: &str) -> AuthChange {
    AuthChange::UserAdd(text(name), Some(Secret(bytes("hash"))))
}

fn grant(user: &str, role: &str) -> AuthChange {
    AuthChange::UserGrant(text(user), text(role))
}

fn allow(role: &str, rights: &str, key: &str, end: &str) -> AuthChange {
    let (read, write) = (rights.contains('r'), rights.contains('w'));
    AuthChange::RoleGrant(text(role), Permission { key: bytes(key), range_end: bytes(end), read, write })
}

fn change(store: &mut Store, change: AuthChange) {
    assert_eq!(store.apply(&Command::Auth(change)).result, OutcomeResult::Auth);
}

fn refused(store: &mut Store, change: AuthChange) -> Reject {
    let before = store.machine.auth().clone();
    let reject = store.reject(&Command::Auth(change));
    assert_eq!(*store.machine.auth(), before, "a refused change");
    reject
}

/// The command, issued by this user at the current auth revision.
fn by(store: &Store, user: &str, command: Command) -> Command {
    let identity = Identity { user: text(user), revision: store.machine.auth().revision() };
    Command::ByUser(Box::new(ByUser { identity, command }))
}

/// A store with authentication enabled: root, and `u`, who may read r*, write w* and both b*, and the single key "one".
fn guarded() -> Store {
    let mut store = Store::new();
    for key in ["b1", "one", "one1", "r1", "secret", "w1"] {
        store.put(key, "v");
    }
    for change in
        [user_add("root"), user_add("u"), AuthChange::RoleAdd(text("some")), AuthChange::RoleAdd(text("more"))]
    {
        self::change(&mut store, change);
    }
    for change in [
        grant("root", "root"),
        grant("u", "some"),
        grant("u", "more"),
        allow("some", "r", "r", "s"),
        allow("some", "w", "w", "x"),
        allow("some", "rw", "b", "c"),
        allow("more", "rw", "one", ""),
        AuthChange::Enable,
    ] {
        self::change(&mut store, change);
    }
    store
}

#[test]
fn enabling_authentication_requires_a_root_user_with_the_root_role() {
    let mut store = Store::new();
    assert_eq!(refused(&mut store, AuthChange::Enable), Reject::RootUserMissing);
    change(&mut store, user_add("root"));
    assert_eq!(refused(&mut store, AuthChange::Enable), Reject::RootRoleMissing);
    // The role exists without being made.
    change(&mut store, grant("root", "root"));
    change(&mut store, AuthChange::Enable);
    assert!(store.machine.auth().is_enabled());
    assert_eq!(store.reject(&Command::Auth(user_add("a"))), Reject::UserEmpty, "nobody asked");
    let root = |store: &mut Store, change| {
        let command = by(store, "root", Command::Auth(change));
        store.apply(&command).result
    };
    for protected in [
        AuthChange::UserDelete(text("root")),
        AuthChange::UserRevoke(text("root"), text("root")),
        AuthChange::RoleDelete(text("root")),
    ] {
        assert_eq!(root(&mut store, protected), OutcomeResult::Rejected(Reject::InvalidAuthManagement));
    }
    assert_eq!(root(&mut store, AuthChange::Secret(Secret(bytes("seed")))), OutcomeResult::Auth);
    assert_eq!(root(&mut store, AuthChange::Secret(Secret(bytes("late")))), OutcomeResult::Auth);
    assert_eq!(store.machine.auth().secret(), Some(&Secret(bytes("seed"))), "the first one stays");
    assert_eq!(root(&mut store, AuthChange::Disable), OutcomeResult::Auth);
    assert_eq!(store.machine.auth().secret(), None, "tokens of before are void");
    change(&mut store, AuthChange::UserDelete(text("root")));
}

#[test]
fn auth_changes_are_refused_with_the_errors_of_etcd() {
    let mut store = Store::new();
    change(&mut store, user_add("u"));
    change(&mut store, AuthChange::RoleAdd(text("r")));
    change(&mut store, allow("r", "r", "k", ""));
    let nothing = || text("nothing");
    for (change, reject) in [
        (user_add(""), Reject::UserEmpty),
        (user_add("u"), Reject::UserExists),
        (AuthChange::UserDelete(nothing()), Reject::UserNotFound),
        (AuthChange::UserPassword(nothing(), Secret::default()), Reject::UserNotFound),
        (grant("nothing", "r"), Reject::UserNotFound),
        (grant("u", "nothing"), Reject::RoleNotFound),
        (AuthChange::UserRevoke(nothing(), text("r")), Reject::UserNotFound),
        (AuthChange::UserRevoke(text("u"), text("r")), Reject::RoleNotGranted),
        (AuthChange::RoleAdd(text("")), Reject::RoleEmpty),
        (AuthChange::RoleAdd(text("r")), Reject::RoleExists),
        (AuthChange::RoleDelete(nothing()), Reject::RoleNotFound),
        (allow("nothing", "r", "k", ""), Reject::RoleNotFound),
        (allow("r", "r", "", ""), Reject::InvalidAuthManagement),
        (allow("r", "r", "b", "a"), Reject::InvalidAuthManagement),
        (AuthChange::RoleRevoke(text("r"), bytes("k"), bytes("l")), Reject::PermissionNotGranted),
        (AuthChange::RoleRevoke(nothing(), bytes("k"), bytes("")), Reject::RoleNotFound),
    ] {
        assert_eq!(refused(&mut store, change.clone()), reject, "{change:?}");
    }
    let before = store.machine.auth().revision();
    change(&mut store, grant("u", "r"));
    change(&mut store, grant("u", "r"));
    assert_eq!(store.machine.auth().revision(), before + 1, "granting it again changes nothing");
    change(&mut store, AuthChange::RoleDelete(text("r")));
    assert!(store.machine.auth().user("u").is_some_and(|user| user.roles.is_empty()), "the role is gone everywhere");
}

#[test]
fn a_command_is_applied_only_if_its_user_may_do_all_of_it() {
    let mut store = guarded();
    let read = |key: &str, end: &str| Op::Range(span(key, end));
    let txn = |ops| Command::Txn(success(ops));
    let nested = |op| Op::Txn(Txn { failure: vec![op], ..Txn::default() });
    let with_compare = |compare: Compare| Command::Txn(Txn { compares: vec![compare], ..Txn::default() });
    let exists = |key| compare(key, CompareResult::Greater, CompareTarget::Version(0));
    let plain =
        |key: &str, end: &str| Command::DeleteRange(mvcc::DeleteRange { prev_kv: false, ..delete_of(key, end) });
    let with_prev_kv = |key| Command::Put(Put { prev_kv: true, ..put_of(key, "x") });
    for (command, allowed) in [
        (put("w1", "x"), true),
        (put("b1", "x"), true),
        (put("one", "x"), true),
        (put("one1", "x"), false),
        (put("r1", "x"), false),
        (put("secret", "x"), false),
        (with_prev_kv("b1"), true),
        (with_prev_kv("w1"), false),
        (plain("w", "x"), true),
        (plain("w", "y"), false),
        (plain("w", "\0"), false),
        (delete("w1", ""), false),
        (delete("b1", ""), true),
        (txn(vec![read("r", "s")]), true),
        (txn(vec![read("r", "s\0")]), false),
        (txn(vec![read("r", "\0")]), false),
        (txn(vec![read("secret", "")]), false),
        (txn(vec![nested(read("secret", "")), Op::Put(put_of("w1", "x"))]), false),
        (txn(vec![nested(Op::Put(put_of("secret", "x")))]), false),
        (with_compare(exists("r1")), true),
        (with_compare(exists("secret")), false),
        (with_compare(Compare { range_end: bytes("\0"), ..exists("r1") }), false),
        (compact(2), false),
        (Command::Auth(user_add("v")), false),
        (Command::LeaseGrant(LeaseGrant { id: LeaseId(5), ttl_s: 60 }), true),
    ] {
        // Without a user this would be the member's own.
        if !matches!(command, Command::Compact(_)) {
            assert_eq!(store.reject(&command), Reject::UserEmpty, "nobody: {command:?}");
        }
        let outcome = by(&store, "u", command.clone());
        if allowed {
            let result = store.apply(&outcome).result;
            assert!(!matches!(result, OutcomeResult::Rejected(_)), "{result:?}: {command:?}");
        } else {
            assert_eq!(store.reject(&outcome), Reject::PermissionDenied, "{command:?}");
        }
    }
    assert!(store.get("secret").is_some());
    let request = by(&store, "root", delete("\0", "\0"));
    assert_matches!(store.apply(&request).result, OutcomeResult::DeleteRange(all) if all.deleted > 2);
}

#[test]
fn a_lease_requires_write_permission_on_all_its_keys() {
    let mut store = guarded();
    let revoke = |id| Command::LeaseRevoke(LeaseRevoke { id: LeaseId(id) });
    for id in [1, 2] {
        let lease = by(&store, "root", Command::LeaseGrant(LeaseGrant { id: LeaseId(id), ttl_s: 60 }));
        store.apply(&lease);
    }
    let secret = by(&store, "root", Command::Put(put_leased("secret", 1)));
    store.apply(&secret);
    for (command, allowed) in [
        (Command::Put(put_leased("w1", 1)), false),
        (Command::Txn(success(vec![Op::Put(put_leased("w1", 1))])), false),
        (revoke(1), false),
        (Command::Put(put_leased("w1", 2)), true),
        (revoke(2), true),
    ] {
        let request = by(&store, "u", command.clone());
        let result = store.apply(&request).result;
        let denied = result == OutcomeResult::Rejected(Reject::PermissionDenied);
        assert_eq!(denied, !allowed, "{result:?}: {command:?}");
    }
}

#[test]
fn a_permission_revoked_before_the_write_is_applied_rejects_it() {
    let mut store = guarded();
    let (write, admin) = (by(&store, "u", put("w1", "late")), by(&store, "root", compact(2)));
    let revoke = AuthChange::RoleRevoke(text("some"), bytes("w"), bytes("x"));
    let request = by(&store, "root", Command::Auth(revoke));
    store.apply(&request);
    assert_eq!(store.reject(&write), Reject::OldAuthRevision);
    let again = by(&store, "u", put("w1", "late"));
    assert_eq!(store.reject(&again), Reject::PermissionDenied);
    assert_matches!(store.apply(&admin).result, OutcomeResult::Compact(_), "as in etcd, root may be behind");
    // Not after another password, though: who signed in with the old one is somebody else now.
    let admin = by(&store, "root", compact(3));
    let password = AuthChange::UserPassword(text("root"), Secret(bytes("other")));
    let request = by(&store, "root", Command::Auth(password));
    store.apply(&request);
    assert_eq!(store.reject(&admin), Reject::OldAuthRevision);
}

#[test]
fn from_version_4_only_a_change_that_matters_stops_a_write() {
    let mut store = guarded();
    let revoke = || Command::LeaseRevoke(LeaseRevoke { id: LeaseId(77) });
    let [of_root, of_user, withdrawn, revoke_of_root, revoke_of_user] =
        [("root", put("k", "v")), ("u", put("b1", "v")), ("u", put("w1", "v")), ("root", revoke()), ("u", revoke())]
            .map(|(user, command)| by(&store, user, command));
    let change = |store: &mut Store, change| {
        let request = by(store, "root", Command::Auth(change));
        assert_eq!(store.apply(&request).result, OutcomeResult::Auth);
    };
    change(&mut store, AuthChange::RoleRevoke(text("some"), bytes("w"), bytes("x")));
    store.apply(&Command::ClusterVersion(ClusterVersion::THIRD));
    assert_eq!(store.reject(&of_root), Reject::OldAuthRevision);
    store.apply(&Command::ClusterVersion(ClusterVersion::UNRELATED_AUTH_CHANGES));
    for write in [&of_root, &of_user] {
        assert_matches!(store.apply(write).result, OutcomeResult::Put(_), "{write:?}");
    }
    assert_eq!(store.reject(&withdrawn), Reject::PermissionDenied);
    assert_eq!(store.reject(&revoke_of_root), Reject::LeaseNotFound);
    assert_eq!(store.reject(&revoke_of_user), Reject::OldAuthRevision, "other groups may have keys of the lease");
    for next in [AuthChange::UserPassword(text("u"), Secret(bytes("new"))), AuthChange::UserDelete(text("u"))] {
        change(&mut store, next);
        assert_eq!(store.reject(&of_user), Reject::OldAuthRevision);
    }
}

#[test]
fn adjacent_permissions_cover_a_range_together() {
    let mut store = Store::new();
    for change in [
        user_add("u"),
        AuthChange::RoleAdd(text("r")),
        grant("u", "r"),
        allow("r", "r", "a", "c"),
        allow("r", "r", "b", "d"),
        allow("r", "r", "d", ""),
        allow("r", "r", "x", "\0"),
        allow("r", "w", "c", "z"),
    ] {
        self::change(&mut store, change);
    }
    let auth = store.machine.auth();
    let user = auth.user("u").expect("just made");
    for (key, end, is_covered) in [
        ("a", "d", true),
        ("a", "d\0", true),
        ("a", "d\0\0", false),
        ("a", "e", false),
        ("", "b", false),
        ("d", "", true),
        ("d\0", "", false),
        ("y", "\0", true),
        ("w", "\0", false),
        ("b", "a", true),
    ] {
        let wanted = Span::new(&bytes(key), &bytes(end));
        assert_eq!(auth.may(user, mvcc::Right::Read, &wanted), is_covered, "{key:?} to {end:?}");
    }
}

#[test]
fn a_restart_finds_users_as_they_were() {
    let store = guarded();
    let again = mvcc::Machine::open(&store.engine).unwrap();
    assert_eq!(again.auth(), store.machine.auth());
    let secret: RangeRequest = get("secret");
    let who = Identity { user: text("u"), revision: again.auth().revision() };
    let view = store.engine.view();
    let verdict = again.auth().check(Some(&who), &secret.needs(), &*view);
    assert_matches!(verdict, Err(mvcc::ReadError::Reject(Reject::PermissionDenied)));
}
