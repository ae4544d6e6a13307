//! Tests of calls and of the checks of a declaration.

use std::panic::catch_unwind;

use crate::{content::Empty, *};

#[expect(unreachable_pub, reason = "the macro declares public types")]
mod declared {
    use super::*;

    endpoints! {
        /// Renames a file.
        Rename = POST "/v1/disks/{disk}/{file}/rename" {
            id: "rename" in "disks",
            access: Access::Write(Role::Operate),
            grant: GrantRule::ModulePath("disks", "disk"),
            traffic: Traffic::Application,
            audit: Audit::Never,
            path: {
                /// The disk
                disk: Segment,
                /// The file
                file: Rest,
            },
            required: {
                /// The new name
                to: String,
            },
            query: {
                /// The type of the file
                r#type: String,
            },
            response: 200 Empty,
            errors: [],
        }
    }
}
use declared::Rename;

fn target(call: Rename) -> String {
    call.into_target().path_and_query()
}

#[test]
fn arguments_cannot_change_the_structure_of_a_url() {
    let call = Rename::new("a/b", "c?d", "e&f=g").r#type("#");
    assert_eq!(target(call), "/v1/disks/a%2Fb/c%3Fd/rename?to=e%26f%3Dg&type=%23");
}

#[test]
fn a_slice_is_written_as_several_segments() {
    assert_eq!(target(Rename::new("a", &["b", "c/d"][..], "e")), "/v1/disks/a/b/c%2Fd/rename?to=e");
}

#[test]
fn a_setter_replaces_the_earlier_value() {
    let call = Rename::new("a", "b", "c").r#type("old");
    assert_eq!(target(call.clone().r#type("new")), "/v1/disks/a/b/rename?to=c&type=new");
    assert_eq!(target(call.r#type(None::<&str>)), "/v1/disks/a/b/rename?to=c");
}

#[test]
fn the_last_argument_of_a_path_extends_to_the_fixed_ending() {
    let argument = |name, path| Rename::DECLARATION.argument(name, path);
    assert_eq!(argument("disk", "/v1/disks/a/b/rename/rename"), Some("a"));
    assert_eq!(argument("file", "/v1/disks/a/b/rename/rename"), Some("b/rename"));
    assert_eq!(argument("file", "/v1/disks/a/rename"), None);
    assert_eq!(argument("to", "/v1/disks/a/b/rename"), None);
}

#[test]
fn a_declaration_that_contradicts_itself_fails_its_check() {
    let valid = || Declaration { ..*Rename::DECLARATION };
    valid().check();
    for invalid in [
        Declaration { access: Access::Open, ..valid() },
        Declaration { access: Access::Read, ..valid() },
        Declaration { access: Access::TokenBy("to", |_| Role::Read), ..valid() },
        Declaration { grant: GrantRule::Query(Service::Kv, "disk"), ..valid() },
        Declaration { grant: GrantRule::All(&[]), ..valid() },
        Declaration { grant: GrantRule::All(&[GrantRule::Topics("dis")]), ..valid() },
        Declaration { path: "/v1/disks/{disk}", ..valid() },
        Declaration { path: "/v1/disks/{file}/{disk}", ..valid() },
        Declaration { path: "/v1/disks/{disk}/{file}/{to}", ..valid() },
    ] {
        assert!(catch_unwind(|| invalid.check()).is_err(), "{invalid:?}");
    }
}
