use std::sync::Arc;

use proptest::prelude::*;
use purlin_core::ClusterName;

use super::*;
use crate::{
    certs::NODE_VALID_FOR,
    revocation::{LISTS_MAX, RevocationSet},
};

fn at(seconds: u64) -> WallTime {
    WallTime::from_millis((1_763_617_920 + seconds) * 1000 + 500)
}

fn shop() -> Authority {
    Authority::generate(&ClusterName::parse("shop").unwrap(), at(0)).unwrap()
}

fn name(name: &str) -> NodeName {
    name.parse().unwrap()
}

fn issue(authority: &Authority, node: &str, seconds: u64) -> String {
    authority.issue(&name(node), at(seconds), NODE_VALID_FOR).unwrap().certificate_pem
}

fn revoke(authority: &Authority, nodes: &[&str], seconds: u64) -> RevocationList {
    let names: Vec<_> = nodes.iter().map(|node| name(node)).collect();
    let targets: Vec<_> = names.iter().map(Revoke::Node).collect();
    authority.revoke(Vec::new(), &targets, at(seconds)).unwrap().remove(0)
}

#[test]
fn a_name_revokes_exactly_its_certificates_issued_until_then() {
    let authority = shop();
    let first = issue(&authority, "n1", 0);
    let renewed = authority.renew(&first, at(10), NODE_VALID_FOR).unwrap();
    let (later, other) = (issue(&authority, "n1", 11), issue(&authority, "n2", 0));
    let list = revoke(&authority, &["n1"], 10);
    let revoked = [first, renewed, later, other].map(|pem| list.revokes(&pem).is_some());
    assert_eq!(revoked, [true, true, false, false]);
}

#[test]
fn a_serial_number_revokes_one_certificate() {
    let authority = shop();
    let [one, two] = [0, 0].map(|seconds| issue(&authority, "n1", seconds));
    let list = &authority.revoke(Vec::new(), &[Revoke::Certificate(&one)], at(5)).unwrap()[0];
    assert_eq!([one, two].map(|pem| list.revokes(&pem).is_some()), [true, false]);
}

#[test]
fn a_new_list_keeps_earlier_entries_and_the_lists_of_other_authorities() {
    let (authority, other) = (shop(), shop());
    let (pem, n2) = (issue(&authority, "n3", 0), name("n2"));
    let lists = vec![revoke(&authority, &["n1"], 1), revoke(&other, &["n9"], 1)];
    let lists = authority.revoke(lists, &[Revoke::Certificate(&pem)], at(2)).unwrap();
    let text: String = lists.iter().map(RevocationList::to_pem).collect();
    let lists = RevocationList::of_pem(&text.replace('\n', "\r\n")).unwrap();
    let lists = authority.revoke(lists, &[Revoke::Node(&n2)], at(3)).unwrap();
    let nodes: Vec<Vec<_>> = lists.iter().map(|it| it.nodes().map(|it| it.0).collect()).collect();
    assert_eq!(nodes, [vec!["n9"], vec!["n1", "n2"]]);
    assert!(lists[1].revokes(&pem).is_some());
}

#[test]
fn only_the_signing_authority_verifies_a_list() {
    let (authority, namesake) = (shop(), shop());
    let list = revoke(&authority, &["n1"], 0);
    assert!(list.is_signed_by(&authority.name.certificate));
    assert!(!list.is_signed_by(&namesake.name.certificate));
    let mut der = list.der().to_vec();
    let name_at = der.windows(4).position(|bytes| bytes == b"\x0c\x02n1").unwrap();
    der[name_at + 3] = b'2';
    assert!(!RevocationList::of_der(&der).unwrap().is_signed_by(&authority.name.certificate));
}

#[test]
fn a_certificate_of_another_authority_cannot_be_revoked() {
    let other = Authority::generate(&ClusterName::parse("bank").unwrap(), at(0)).unwrap();
    let pem = issue(&other, "n1", 0);
    let error = shop().revoke(Vec::new(), &[Revoke::Certificate(&pem)], at(1)).unwrap_err();
    assert_eq!(error.to_string(), "cannot revoke: another authority issued it: bank");
}

#[test]
fn a_file_without_a_list_is_refused_unless_it_is_empty() {
    assert!(RevocationList::of_pem("\n").unwrap().is_empty());
    let error = RevocationList::of_pem(shop().certificate_pem()).unwrap_err();
    assert!(error.contains("X509 CRL"), "{error}");
}

#[test]
fn merged_lists_do_not_depend_on_their_order() {
    let authority = shop();
    let lists = [(&["n1"][..], 1), (&["n1", "n2"], 2), (&["n3"], 3)];
    let lists = lists.map(|(nodes, seconds)| Arc::new(revoke(&authority, nodes, seconds)));
    for order in [[0, 1, 2], [2, 1, 0], [1, 0, 2], [2, 0, 1]] {
        let mut set = RevocationSet::default();
        for at in order {
            set.insert(Arc::clone(&lists[at]));
        }
        let ids: Vec<_> = set.lists().iter().map(|list| list.id()).collect();
        assert_eq!(ids, [lists[2].id(), lists[1].id()], "{order:?}");
        assert!(!lists.iter().any(|list| set.insert(Arc::clone(list))));
    }
}

#[test]
fn a_full_set_drops_its_oldest_list_for_good() {
    let (authority, mut set) = (shop(), RevocationSet::default());
    let list = |n: u64| Arc::new(revoke(&authority, &[&format!("n{n}")], n));
    assert!((0..=LISTS_MAX as u64).all(|n| set.insert(list(n))));
    assert!(!set.insert(list(0)));
    assert_eq!(set.lists().len(), LISTS_MAX);
}

/// The files were made by OpenSSL (RSA, version 1) and by `purlin cert revoke`.
#[test]
fn stored_lists_of_purlin_and_openssl_stay_readable() {
    for text in [include_str!("openssl.pem"), include_str!("purlin.pem")] {
        let certificates = CertificateDer::pem_slice_iter(text.as_bytes());
        let certificates: Vec<_> = certificates.map(Result::unwrap).collect();
        let [authority, revoked @ .., valid] = &certificates[..] else { panic!("{text}") };
        let list = &RevocationList::of_pem(text).unwrap()[0];
        let is_revoked = |der| list.revoked_at(&CertificateId::of(der).unwrap()).is_some();
        assert!(list.is_signed_by(authority));
        assert!(!revoked.is_empty() && revoked.iter().all(is_revoked) && !is_revoked(valid));
    }
}

proptest! {
    #[test]
    fn a_damaged_list_never_verifies(at in any::<prop::sample::Index>(), flip in 1..=255_u8) {
        let text = include_str!("purlin.pem");
        let authority = CertificateDer::from_pem_slice(text.as_bytes()).unwrap();
        let mut der = RevocationList::of_pem(text).unwrap()[0].der().to_vec();
        *at.get_mut(&mut der) ^= flip;
        prop_assert!(!RevocationList::of_der(&der).is_ok_and(|list| list.is_signed_by(&authority)));
    }
}
