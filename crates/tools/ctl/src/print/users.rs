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
pub(crate) enum AuthOutput {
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
    GrantPermission(String, pb::AuthRoleGrantPermissionResponse),
    /// Of `role revoke-permission`.
    RevokePermission { role: String, key: Bytes, range_end: Bytes, response: pb::AuthRoleRevokePermissionResponse },
}

/// Renders the response; `None` if etcdctl does not support the format for it.
pub(crate) fn render(output: &AuthOutput, format: Format) -> Option<Vec<u8>> {
    match format {
        Format::Simple => Some(simple(output)),
        Format::Fields => in_fields(output),
        Format::Json => Some(in_json(output).into_bytes()),
        Format::Table => None,
        Format::Protobuf => Some(encoded(output)),
    }
}

fn simple(output: &AuthOutput) -> Vec<u8> {
    let line = |text: String| (text + "\n").into_bytes();
    let lines = |names: &[String]| names.iter().flat_map(|name| line(name.clone())).collect();
    match output {
        AuthOutput::Status(status) => {
            line(format!("Authentication Status: {}\nAuthRevision: {}", status.enabled, status.auth_revision))
        }
        AuthOutput::UserAdd(name, _) => line(format!("User {name} created")),
        AuthOutput::UserDelete(name, _) => line(format!("User {name} deleted")),
        AuthOutput::UserGet(name, user) => {
            let roles: String = user.roles.iter().map(|role| format!(" {role}")).collect();
            line(format!("User: {name}\nRoles:{roles}"))
        }
        AuthOutput::UserList(list) => lines(&list.users),
        AuthOutput::Password(_) => line("Password updated".to_owned()),
        AuthOutput::Grant(user, role, _) => line(format!("Role {role} is granted to user {user}")),
        AuthOutput::Revoke(user, role, _) => line(format!("Role {role} is revoked from user {user}")),
        AuthOutput::RoleAdd(name, _) => line(format!("Role {name} created")),
        AuthOutput::RoleDelete(name, _) => line(format!("Role {name} deleted")),
        AuthOutput::RoleGet(name, role) => permissions(name, &role.perm),
        AuthOutput::RoleList(list) => lines(&list.roles),
        AuthOutput::GrantPermission(role, _) => line(format!("Role {role} updated")),
        AuthOutput::RevokePermission { role, key, range_end, .. } => {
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
fn in_fields(output: &AuthOutput) -> Option<Vec<u8>> {
    let mut out = fields::header(header(output));
    match output {
        AuthOutput::Status(_) | AuthOutput::UserGet(..) | AuthOutput::UserList(_) => return None,
        AuthOutput::RoleGet(_, role) => {
            for permission in &role.perm {
                out += &format!("\"PermType\" :  {}\n", permission.perm_type().as_str_name());
                out += &format!("\"Key\" : {}\n", quoted(&permission.key));
                out += &format!("\"RangeEnd\" : {}\n", quoted(&permission.range_end));
            }
        }
        AuthOutput::RoleList(list) => {
            let roles: String = list.roles.iter().map(|role| format!(" {}", quoted(role.as_bytes()))).collect();
            out += &format!("\"Roles\" :{roles}\n");
        }
        _ => {}
    }
    Some(out.into_bytes())
}

fn in_json(output: &AuthOutput) -> String {
    let mut object = Object::new();
    object.raw("header", header(output).map(json::header));
    let names = |names: &[String]| json::list(names.iter().map(|name| json::string(name)));
    match output {
        AuthOutput::Status(status) => {
            object.flag("enabled", status.enabled);
            object.number("authRevision", status.auth_revision);
        }
        AuthOutput::UserGet(_, user) => object.raw("roles", names(&user.roles)),
        AuthOutput::UserList(list) => object.raw("users", names(&list.users)),
        AuthOutput::RoleList(list) => object.raw("roles", names(&list.roles)),
        AuthOutput::RoleGet(_, role) => {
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
    ($output:expr, $found:ident => $do:expr) => {
        match $output {
            AuthOutput::Status($found) => $do,
            AuthOutput::UserAdd(_, $found) => $do,
            AuthOutput::UserDelete(_, $found) => $do,
            AuthOutput::UserGet(_, $found) => $do,
            AuthOutput::UserList($found) => $do,
            AuthOutput::Password($found) => $do,
            AuthOutput::Grant(_, _, $found) => $do,
            AuthOutput::Revoke(_, _, $found) => $do,
            AuthOutput::RoleAdd(_, $found) => $do,
            AuthOutput::RoleDelete(_, $found) => $do,
            AuthOutput::RoleGet(_, $found) => $do,
            AuthOutput::RoleList($found) => $do,
            AuthOutput::GrantPermission(_, $found) => $do,
            AuthOutput::RevokePermission { response: $found, .. } => $do,
        }
    };
}

fn header(output: &AuthOutput) -> Option<&ResponseHeader> {
    of_each!(output, found => found.header.as_ref())
}

fn encoded(output: &AuthOutput) -> Vec<u8> {
    of_each!(output, found => found.encode_to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(output: &AuthOutput, format: Format) -> String {
        String::from_utf8(render(output, format).expect("a format")).expect("text")
    }

    fn role() -> AuthOutput {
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
        AuthOutput::RoleGet("r".to_owned(), pb::AuthRoleGetResponse { header, perm })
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
        let user = AuthOutput::UserGet("u".to_owned(), user);
        assert_eq!(shown(&user, Format::Simple), "User: u\nRoles: a b\n");
        assert_eq!(shown(&user, Format::Json), "{\"roles\":[\"a\",\"b\"]}\n");
        assert!(render(&user, Format::Fields).is_none());
        let status = AuthOutput::Status(pb::AuthStatusResponse { header: None, enabled: true, auth_revision: 7 });
        assert_eq!(shown(&status, Format::Simple), "Authentication Status: true\nAuthRevision: 7\n");
        let revoke = |range_end: &'static str| AuthOutput::RevokePermission {
            role: "r".to_owned(),
            key: "a".into(),
            range_end: range_end.into(),
            response: pb::AuthRoleRevokePermissionResponse::default(),
        };
        for (end, what) in [("", "key a"), ("b", "range [a, b)"), ("\0", "range [a, <open ended>")] {
            assert_eq!(shown(&revoke(end), Format::Simple), format!("Permission of {what} is revoked from role r\n"));
        }
    }
}
