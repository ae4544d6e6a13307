//! Tests parsing and in-memory handshakes with certificates like those that other tools issue.

use purlin_core::{Clock as _, ClusterName, SystemClock};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, SanType,
};

use super::*;
use crate::{Authority, certs::NODE_VALID_FOR};

fn now() -> WallTime {
    SystemClock::new().wall()
}

fn node(name: &str) -> NodeName {
    NodeName::parse(name).unwrap()
}

fn subject(attributes: &[(DnType, &str)]) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    for (kind, value) in attributes {
        name.push(kind.clone(), *value);
    }
    name
}

fn authority(name: DistinguishedName, uri: Option<&str>) -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::default();
    params.distinguished_name = name;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.subject_alt_names =
        uri.map(|uri| SanType::URI(uri.try_into().unwrap())).into_iter().collect();
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

fn certificate(
    issuer: &CertifiedIssuer<'static, KeyPair>,
    name: DistinguishedName,
    alternatives: Vec<SanType>,
    usages: Vec<ExtendedKeyUsagePurpose>,
) -> IssuedCertificate {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::default();
    params.distinguished_name = name;
    params.subject_alt_names = alternatives;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    params.extended_key_usages = usages;
    let certificate = params.signed_by(&key, issuer).unwrap();
    IssuedCertificate { certificate_pem: certificate.pem(), key_pem: key.serialize_pem() }
}

fn both_sides() -> Vec<ExtendedKeyUsagePurpose> {
    vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth]
}

fn dns(name: &str) -> SanType {
    SanType::DnsName(name.try_into().unwrap())
}

/// Runs a TLS handshake in memory and returns the dialler's and the acceptor's session.
fn handshake(one: &TlsIdentity, other: &TlsIdentity) -> Result<(Session, Session), rustls::Error> {
    let (mut dialler, mut acceptor) = (one.dial()?, other.accept()?);
    let mut plain = Vec::new();
    while dialler.wants_write() || acceptor.wants_write() {
        let mut wire = Vec::new();
        dialler.write_to(&mut wire).unwrap();
        acceptor.receive(&wire, &mut plain)?;
        wire.clear();
        acceptor.write_to(&mut wire).unwrap();
        dialler.receive(&wire, &mut plain)?;
    }
    assert!(!dialler.is_handshaking() && !acceptor.is_handshaking());
    Ok((dialler, acceptor))
}

fn files(
    dir: &Path,
    authority: &str,
    issued: &IssuedCertificate,
) -> Result<TlsIdentity, CertError> {
    let [ca, cert, key] = ["ca.pem", "node.pem", "node.key"].map(|name| dir.join(name));
    std::fs::write(&ca, authority).unwrap();
    std::fs::write(&cert, &issued.certificate_pem).unwrap();
    std::fs::remove_file(&key).ok();
    certs::write_key(&key, &issued.key_pem).unwrap();
    TlsIdentity::from_pem_files(&ca, &cert, &key)
}

#[test]
fn a_cert_manager_certificate_without_a_subject_identifies_its_node() {
    let authority = authority(subject(&[(DnType::OrganizationName, "cert-manager")]), None);
    let [one, other] = ["n1", "n2"].map(|name| {
        let issued = certificate(
            &authority,
            subject(&[]),
            vec![dns(name), dns("cart.shop.svc")],
            both_sides(),
        );
        TlsIdentity::from_issued(&authority.pem(), &issued).unwrap()
    });
    let summary = one.summary();
    assert_eq!((&*summary.subject, &*summary.issuer), ("n1", "O=cert-manager"));
    assert_eq!(summary.names, ["n1", "cart.shop.svc"]);
    let (dialler, acceptor) = handshake(&one, &other).unwrap();
    assert!(dialler.is_for(&node("n2")) && acceptor.is_for(&node("n1")));
}

#[test]
fn a_spiffe_certificate_identifies_its_node_by_a_dns_name_beside_the_uri() {
    let us = |organization| {
        subject(&[(DnType::CountryName, "US"), (DnType::OrganizationName, organization)])
    };
    let authority = authority(us("SPIFFE"), Some("spiffe://shop.example"));
    let spiffe = |name: &str| {
        let uri = format!("spiffe://shop.example/ns/cart/{name}");
        certificate(
            &authority,
            us("SPIRE"),
            vec![SanType::URI(uri.try_into().unwrap()), dns(name)],
            both_sides(),
        )
    };
    let [one, other] =
        ["n1", "n2"].map(|name| TlsIdentity::from_issued(&authority.pem(), &spiffe(name)).unwrap());
    let summary = one.summary();
    assert_eq!((&*summary.subject, &*summary.issuer), ("O=SPIRE,C=US", "O=SPIFFE,C=US"));
    assert_eq!(summary.names, ["n1"]);
    let (dialler, acceptor) = handshake(&one, &other).unwrap();
    assert!(dialler.is_for(&node("n2")) && acceptor.is_for(&node("n1")));
}

#[test]
fn certificates_repeat_the_whole_subject_of_an_authority_that_another_tool_made() {
    let dir = tempfile::tempdir().unwrap();
    let name = subject(&[
        (DnType::CountryName, "DE"),
        (DnType::OrganizationName, "Shop"),
        (DnType::CustomDnType(vec![0, 9, 2342, 19_200_300, 100, 1, 25]), "example"),
        (DnType::CommonName, "Shop Root"),
    ]);
    let root = authority(name, None);
    let old = Authority::generate(&ClusterName::parse("old").unwrap(), now()).unwrap();
    // The file holds another authority first, as it does while nodes change from one to the other.
    let both = format!("{}{}", old.certificate_pem(), root.pem());
    std::fs::write(dir.path().join("ca.pem"), &both).unwrap();
    certs::write_key(&dir.path().join("ca.key"), &root.key().serialize_pem()).unwrap();
    let authority = Authority::load(dir.path()).unwrap();
    let issue = |name: &str| authority.issue(&node(name), now(), NODE_VALID_FOR).unwrap();
    let one = files(dir.path(), &both, &issue("n1")).unwrap();
    assert_eq!(one.summary().issuer, "Shop Root");
    let other = TlsIdentity::from_issued(&root.pem(), &issue("n2")).unwrap();
    handshake(&one, &other).unwrap();
}

#[test]
fn an_unacceptable_certificate_is_reported_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let ours = authority(subject(&[(DnType::CommonName, "ours")]), None);
    let foreign = authority(subject(&[(DnType::CommonName, "foreign")]), None);
    let faults = |issued: &IssuedCertificate| {
        files(dir.path(), &ours.pem(), issued).unwrap().faults(now()).join(" ")
    };
    let issued = certificate(&foreign, subject(&[]), vec![dns("n1")], both_sides());
    assert!(faults(&issued).contains("another authority"), "{}", faults(&issued));
    let only_server = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let issued = certificate(&ours, subject(&[]), vec![dns("n1")], only_server);
    assert!(faults(&issued).contains("server and client authentication"), "{}", faults(&issued));
    let issued = certificate(&ours, subject(&[]), vec![dns("n1")], both_sides());
    assert_eq!(faults(&issued), "");
}

#[test]
fn a_chain_may_begin_with_the_authority() {
    let dir = tempfile::tempdir().unwrap();
    let authority = authority(subject(&[(DnType::CommonName, "ours")]), None);
    let mut issued = certificate(&authority, subject(&[]), vec![dns("n1")], both_sides());
    issued.certificate_pem = format!("{}{}", authority.pem(), issued.certificate_pem);
    let identity = files(dir.path(), &authority.pem(), &issued).unwrap();
    assert!(identity.is_for(&node("n1")));
    handshake(&identity, &identity).unwrap();
}

#[test]
fn a_key_of_another_certificate_is_refused_by_name() {
    let dir = tempfile::tempdir().unwrap();
    let authority = authority(subject(&[(DnType::CommonName, "ours")]), None);
    let issue = || certificate(&authority, subject(&[]), vec![dns("n1")], both_sides());
    let mixed = IssuedCertificate { key_pem: issue().key_pem, ..issue() };
    let why = files(dir.path(), &authority.pem(), &mixed).unwrap_err().to_string();
    assert!(why.contains("node.key") && why.contains("not the key of the certificate"), "{why}");
}
