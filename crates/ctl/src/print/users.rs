//! The output of `auth`, `user` and `role`, in all formats.

use std::io::Write as _;

use api::authpb::Permission;
use api::authpb::permission::Type;
use api::etcdserverpb as pb;
use api::etcdserverpb::ResponseHeader;
use bytes::Bytes;
use connect::Format;
use mvcc::end_of_prefix;
use prost::Message as _;

use super::fields;
use super::json::{self, Object};
use crate::quote::quoted;

/// The response to an `auth`, `user` or `role` subcommand, with the names that it refers to.
#[derive(Debug)]
pub(crate) enum UsersAnswer {
    /// Of `auth status`.
    Status(pb::AuthStatusResponse),
    /// Of `user add`.
    UserAdd(String, pb::AuthUserAddResponse),
    /// Of `user delete`.
    UserDelete(String, pb::AuthUserDeleteResponse),
    /// Of `user get`.
    UserGet(String, pb::AuthUserGetResponse),
    /// Of `user list`.
    UserList(pb::AuthUserListResponse),
    /// Of `user passwd`.
    Password(pb::AuthUserChangePasswordResponse),
    /// Of `user grant-role`: the user, the role.
    Grant(String, String, pb::AuthUserGrantRoleResponse),
    /// Of `user revoke-role`: the user, the role.
    Revoke(String, String, pb::AuthUserRevokeRoleResponse),
    /// Of `role add`.
    RoleAdd(String, pb::AuthRoleAddResponse),
    /// Of `role delete`.
    RoleDelete(String, pb::AuthRoleDeleteResponse),
    /// Of `role get`.
    RoleGet(String, pb::AuthRoleGetResponse),
    /// Of `role list`.
    RoleList(pb::AuthRoleListResponse),
    /// Of `role grant-permission`.
    Allow(String, pb::AuthRoleGrantPermissionResponse),
    /// Of `role revoke-permission`.
    Forbid { role: String, key: Bytes, range_end: Bytes, answer: pb::AuthRoleRevokePermissionResponse },
}

/// Renders the response; `None` if etcdctl does not support the format for it.
pub(crate) fn render(answer: &UsersAnswer, format: Format) -> Option<Vec<u8>> {
    match format {
        Format::Simple => Some(simple(answer)),
        Format::Fields => in_fields(answer),
        Format::Json => Some(in_json(answer).into_bytes()),
        Format::Table => None,
        Format::Protobuf => Some(encoded(answer)),
    }
}

fn simple(answer: &UsersAnswer) -> Vec<u8> {
    let line = |text: String| (text + "\n").into_bytes();
    let lines = |names: &[String]| names.iter().flat_map(|name| line(name.clone())).collect();
    match answer {
        UsersAnswer::Status(status) => {
            line(format!("Authentication Status: {}\nAuthRevision: {}", status.enabled, status.auth_revision))
        }
        UsersAnswer::UserAdd(name, _) => line(format!("User {name} created")),
        UsersAnswer::UserDelete(name, _) => line(format!("User {name} deleted")),
        UsersAnswer::UserGet(name, user) => {
            let roles: String = user.roles.iter().map(|role| format!(" {role}")).collect();
            line(format!("User: {name}\nRoles:{roles}"))
        }
        UsersAnswer::UserList(list) => lines(&list.users),
        UsersAnswer::Password(_) => line("Password updated".to_owned()),
        UsersAnswer::Grant(user, role, _) => line(format!("Role {role} is granted to user {user}")),
        UsersAnswer::Revoke(user, role, _) => line(format!("Role {role} is revoked from user {user}")),
        UsersAnswer::RoleAdd(name, _) => line(format!("Role {name} created")),
        UsersAnswer::RoleDelete(name, _) => line(format!("Role {name} deleted")),
        UsersAnswer::RoleGet(name, role) => permissions(name, &role.perm),
        UsersAnswer::RoleList(list) => lines(&list.roles),
        UsersAnswer::Allow(role, _) => line(format!("Role {role} updated")),
        UsersAnswer::Forbid { role, key, range_end, .. } => {
            let mut out = b"Permission of ".to_vec();
            out.extend(if range_end.is_empty() { b"key ".as_slice() } else { b"range " });
            out.extend(span(key, range_end));
            out.extend(line(format!(" is revoked from role {role}")));
            out
        }
    }
}

/// A key, or a range the way etcdctl writes it.
fn span(key: &[u8], range_end: &[u8]) -> Vec<u8> {
    match range_end {
        [] => key.to_vec(),
        [0] => [b"[", key, b", <open ended>"].concat(),
        end => [b"[", key, b", ", end, b")"].concat(),
    }
}

fn permissions(name: &str, all: &[Permission]) -> Vec<u8> {
    let mut out = format!("Role {name}\n").into_bytes();
    for (title, kind) in [("KV Read:", Type::Read), ("KV Write:", Type::Write)] {
        // Writing to memory cannot fail.
        let _ = writeln!(out, "{title}");
        for permission in all.iter().filter(|one| [kind, Type::Readwrite].contains(&one.perm_type())) {
            let Permission { key, range_end, .. } = permission;
            out.push(b'\t');
            out.extend(span(key, range_end));
            if !key.is_empty() && !range_end.is_empty() && end_of_prefix(key) == range_end[..] {
                out.extend([b" (prefix ", &key[..], b")"].concat());
            }
            out.push(b'\n');
        }
    }
    out
}

/// etcdctl supports the fields format only for some responses.
fn in_fields(answer: &UsersAnswer) -> Option<Vec<u8>> {
    let mut out = fields::header(header(answer));
    match answer {
        UsersAnswer::Status(_) | UsersAnswer::UserGet(..) | UsersAnswer::UserList(_) => return None,
        UsersAnswer::RoleGet(_, role) => {
            for permission in &role.perm {
                out += &format!("\"PermType\" :  {}\n", permission.perm_type().as_str_name());
                out += &format!("\"Key\" : {}\n", quoted(&permission.key));
                out += &format!("\"RangeEnd\" : {}\n", quoted(&permission.range_end));
            }
        }
        UsersAnswer::RoleList(list) => {
            let roles: String = list.roles.iter().map(|role| format!(" {}", quoted(role.as_bytes()))).collect();
            out += &format!("\"Roles\" :{roles}\n");
        }
        _ => {}
    }
    Some(out.into_bytes())
}

fn in_json(answer: &UsersAnswer) -> String {
    let mut object = Object::new();
    object.raw("header", header(answer).map(json::header));
    let names = |names: &[String]| json::list(names.iter().map(|name| json::string(name)));
    match answer {
        UsersAnswer::Status(status) => {
            object.flag("enabled", status.enabled);
            object.number("authRevision", status.auth_revision);
        }
        UsersAnswer::UserGet(_, user) => object.raw("roles", names(&user.roles)),
        UsersAnswer::UserList(list) => object.raw("users", names(&list.users)),
        UsersAnswer::RoleList(list) => object.raw("roles", names(&list.roles)),
        UsersAnswer::RoleGet(_, role) => {
            let permission = |permission: &Permission| {
                let mut object = Object::new();
                object.number("permType", permission.perm_type);
                object.bytes("key", &permission.key);
                object.bytes("range_end", &permission.range_end);
                object.finish()
            };
            object.raw("perm", json::list(role.perm.iter().map(permission)));
        }
        _ => {}
    }
    object.finish() + "\n"
}

/// Evaluates the same expression on the response of any variant.
macro_rules! of_each {
    ($answer:expr, $found:ident => $do:expr) => {
        match $answer {
            UsersAnswer::Status($found) => $do,
            UsersAnswer::UserAdd(_, $found) => $do,
            UsersAnswer::UserDelete(_, $found) => $do,
            UsersAnswer::UserGet(_, $found) => $do,
            UsersAnswer::UserList($found) => $do,
            UsersAnswer::Password($found) => $do,
            UsersAnswer::Grant(_, _, $found) => $do,
            UsersAnswer::Revoke(_, _, $found) => $do,
            UsersAnswer::RoleAdd(_, $found) => $do,
            UsersAnswer::RoleDelete(_, $found) => $do,
            UsersAnswer::RoleGet(_, $found) => $do,
            UsersAnswer::RoleList($found) => $do,
            UsersAnswer::Allow(_, $found) => $do,
            UsersAnswer::Forbid { answer: $found, .. } => $do,
        }
    };
}

fn header(answer: &UsersAnswer) -> Option<&ResponseHeader> {
    of_each!(answer, found => found.header.as_ref())
}

fn encoded(answer: &UsersAnswer) -> Vec<u8> {
    of_each!(answer, found => found.encode_to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(answer: &UsersAnswer, format: Format) -> String {
        String::from_utf8(render(answer, format).expect("a format")).expect("text")
    }

    fn role() -> UsersAnswer {
        let permission = |kind: Type, key: &'static str, end: &'static str| Permission {
            perm_type: kind as i32,
            key: key.into(),
            range_end: end.into(),
        };
        let perm = vec![
            permission(Type::Read, "a", ""),
            permission(Type::Readwrite, "b/", "b0"),
            permission(Type::Write, "c", "d\0"),
            permission(Type::Read, "z", "\0"),
        ];
        let header = Some(ResponseHeader { cluster_id: 1, member_id: 2, revision: 3, raft_term: 4 });
        UsersAnswer::RoleGet("r".to_owned(), pb::AuthRoleGetResponse { header, perm })
    }

    #[test]
    fn roles_are_shown_as_etcdctl_shows_them() {
        let expected = "Role r\nKV Read:\n\ta\n\t[b/, b0) (prefix b/)\n\t[z, <open ended>\n\
                        KV Write:\n\t[b/, b0) (prefix b/)\n\t[c, d\0)\n";
        assert_eq!(shown(&role(), Format::Simple), expected);
        let json = "{\"header\":{\"cluster_id\":1,\"member_id\":2,\"revision\":3,\"raft_term\":4},\"perm\":[\
                    {\"key\":\"YQ==\"},{\"permType\":2,\"key\":\"Yi8=\",\"range_end\":\"YjA=\"},\
                    {\"permType\":1,\"key\":\"Yw==\",\"range_end\":\"ZAA=\"},{\"key\":\"eg==\",\"range_end\":\"AA==\"}]}\n";
        assert_eq!(shown(&role(), Format::Json), json);
        let fields = shown(&role(), Format::Fields);
        assert!(
            fields.contains("\"Revision\" : 3\n\"RaftTerm\" : 4\n\"PermType\" :  READ\n\"Key\" : \"a\"\n"),
            "{fields}"
        );
        assert!(render(&role(), Format::Table).is_none());
    }

    #[test]
    fn users_are_shown_as_etcdctl_shows_them() {
        let user = pb::AuthUserGetResponse { header: None, roles: vec!["a".to_owned(), "b".to_owned()] };
        let user = UsersAnswer::UserGet("u".to_owned(), user);
        assert_eq!(shown(&user, Format::Simple), "User: u\nRoles: a b\n");
        assert_eq!(shown(&user, Format::Json), "{\"roles\":[\"a\",\"b\"]}\n");
        assert!(render(&user, Format::Fields).is_none());
        let status = UsersAnswer::Status(pb::AuthStatusResponse { header: None, enabled: true, auth_revision: 7 });
        assert_eq!(shown(&status, Format::Simple), "Authentication Status: true\nAuthRevision: 7\n");
        let forbid = |range_end: &'static str| UsersAnswer::Forbid {
            role: "r".to_owned(),
            key: "a".into(),
            range_end: range_end.into(),
            answer: pb::AuthRoleRevokePermissionResponse::default(),
        };
        for (end, what) in [("", "key a"), ("b", "range [a, b)"), ("\0", "range [a, <open ended>")] {
            assert_eq!(shown(&forbid(end), Format::Simple), format!("Permission of {what} is revoked from role r\n"));
        }
    }
}
