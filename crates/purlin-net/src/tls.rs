//! Mutual TLS 1.3, with sessions that do not own their sockets.
//!
//! The usual stream adapters own socket and session, so only the task that holds the stream can
//! send. Here the session is a separate value. Any task that holds its lock turns plaintext into
//! records and writes them, which lets a caller send from its own task.

use std::{
    io::{self, BufRead as _, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwap;
use purlin_core::{NodeName, WallTime};
use rustls::{
    ClientConfig, ClientConnection, Connection, DigitallySignedStruct, InconsistentKeys,
    RootCertStore, ServerConfig, ServerConnection, SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature},
    pki_types::{
        CertificateDer, PrivateKeyDer, ServerName, UnixTime,
        pem::{self, PemObject as _},
    },
    server::{ParsedCertificate, WebPkiClientVerifier},
    sign::CertifiedKey,
};

use webpki::KeyUsage;

use crate::{
    certs::{
        self, CertError, CertificateSummary, IssuedCertificate, RevocationList, crl::CertificateId,
    },
    expiry::Validity,
    fingerprint::Fingerprint,
};

#[cfg(test)]
mod tests;

/// A node's certificate, key and authority, ready for connections.
///
/// Can be replaced while the node runs ([`TlsIdentity::reload`]): connections made afterwards use
/// the new certificate, existing ones keep theirs.
#[derive(Debug, Clone)]
pub struct TlsIdentity {
    current: Arc<ArcSwap<LoadedIdentity>>,
    files: Option<Arc<Files>>,
}

#[derive(Debug)]
struct Files {
    authority: PathBuf,
    certificate: PathBuf,
    key: PathBuf,
}

#[derive(Debug)]
struct LoadedIdentity {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    summary: CertificateSummary,
    /// The node's certificate, followed by its intermediate authorities.
    chain: Vec<CertificateDer<'static>>,
    authorities: Vec<CertificateDer<'static>>,
    /// When the issuing authority expires; an error if no trusted authority validates the
    /// certificate.
    issuer: Result<WallTime, webpki::Error>,
    /// The fingerprint of the PEM texts that this was loaded from.
    fingerprint: Fingerprint,
}

impl TlsIdentity {
    /// Reads an authority's certificate, and a node's certificate and key, all PEM.
    ///
    /// The authority's file may hold several certificates: those of the previous and the next
    /// authority, while nodes change from one to the other.
    ///
    /// # Errors
    /// [`CertError`], naming the file. A key that others can read is refused.
    pub fn from_pem_files(
        authority: &Path,
        certificate: &Path,
        key: &Path,
    ) -> Result<Self, CertError> {
        let files = Files {
            authority: authority.to_owned(),
            certificate: certificate.to_owned(),
            key: key.to_owned(),
        };
        let loaded = files.load()?;
        Ok(Self { current: Arc::new(ArcSwap::from_pointee(loaded)), files: Some(Arc::new(files)) })
    }

    /// Takes an identity from memory, for tests and embedded use.
    ///
    /// # Errors
    /// [`CertError::Malformed`].
    pub fn from_issued(authority_pem: &str, issued: &IssuedCertificate) -> Result<Self, CertError> {
        Self::from_issued_with(ring(), authority_pem, issued)
    }

    /// As [`TlsIdentity::from_issued`], with handshakes and records computed by `crypto` instead of
    /// ring. For simulations, in which real cryptography would be half of the work.
    ///
    /// # Errors
    /// [`CertError::Malformed`]; also when `crypto` cannot do TLS 1.3.
    pub fn from_issued_with(
        crypto: Arc<CryptoProvider>,
        authority_pem: &str,
        issued: &IssuedCertificate,
    ) -> Result<Self, CertError> {
        let memory = Path::new("memory");
        let loaded = load(
            crypto,
            (memory, authority_pem),
            (memory, &issued.certificate_pem),
            (memory, &issued.key_pem),
        )?;
        Ok(Self { current: Arc::new(ArcSwap::from_pointee(loaded)), files: None })
    }

    /// Reloads the files, for example after a renewal. On error, the current identity stays in use.
    ///
    /// A [`Transport`](crate::Transport) does this automatically when the files change.
    ///
    /// # Errors
    /// [`CertError`]; also when the identity did not come from files.
    pub fn reload(&self) -> Result<(), CertError> {
        let (_, loaded) = self.read_from_disk()?;
        self.current.store(Arc::new(loaded));
        Ok(())
    }

    /// Like [`TlsIdentity::reload`], but also rejects a certificate that peers would not accept
    /// from `node` at `now`. `revocation_of` describes the revocation of a chain.
    pub(crate) fn reload_for(
        &self,
        node: &NodeName,
        now: WallTime,
        revocation_of: &dyn Fn(&[CertificateDer<'_>]) -> Option<String>,
    ) -> Result<(), CertError> {
        let (files, loaded) = self.read_from_disk()?;
        if let Some(why) = revocation_of(&loaded.chain) {
            return Err(CertError::Malformed { path: files.certificate.clone(), why });
        }
        let mut faults = loaded.faults(now);
        let names = &loaded.summary.names;
        if !names.iter().any(|name| name == node.as_str()) {
            faults.push(format!("is for {names:?}, but this node is `{node}`"));
        }
        if !faults.is_empty() {
            let why = format!("the certificate {}", faults.join(", and "));
            return Err(CertError::Malformed { path: files.certificate.clone(), why });
        }
        self.current.store(Arc::new(loaded));
        Ok(())
    }

    fn read_from_disk(&self) -> Result<(&Files, LoadedIdentity), CertError> {
        let Some(files) = &self.files else {
            let why = "the identity was not read from files".to_owned();
            return Err(CertError::Malformed { path: PathBuf::from("memory"), why });
        };
        Ok((files, files.load()?))
    }

    /// The fingerprint of the PEM texts in use; `None` if they did not come from files.
    pub(crate) fn fingerprint(&self) -> Option<Fingerprint> {
        self.files.as_ref().map(|_| self.current.load().fingerprint)
    }

    /// The fingerprint of the files' current contents.
    pub(crate) fn fingerprint_of_files(&self) -> Option<Fingerprint> {
        let Files { authority, certificate, key } = &**self.files.as_ref()?;
        Some(Fingerprint::of_files([&**authority, certificate, key]))
    }

    /// Until when the certificate and its authority are valid.
    #[must_use]
    pub fn validity(&self) -> Validity {
        let current = self.current.load();
        let certificate = current.summary.not_after;
        // If no trusted authority issued the certificate, use the certificate's own expiry.
        let authority = current.issuer.clone().unwrap_or(certificate);
        Validity { certificate, authority }
    }

    /// The certificate's subject, issuer, names and validity period.
    #[must_use]
    pub fn summary(&self) -> CertificateSummary {
        self.current.load().summary.clone()
    }

    /// Whether the certificate is for `node`.
    #[must_use]
    pub fn is_for(&self, node: &NodeName) -> bool {
        self.current.load().summary.names.iter().any(|name| name == node.as_str())
    }

    /// Whether the certificate has expired at `now`.
    #[must_use]
    pub fn is_expired(&self, now: WallTime) -> bool {
        self.summary().valid_for_millis(now) == 0
    }

    /// Why peers with the same authorities would refuse the certificate at `now`, a sentence each:
    /// it was issued by another authority, is not for both server and client authentication, is not
    /// valid yet, or has expired.
    #[must_use]
    pub fn faults(&self, now: WallTime) -> Vec<String> {
        self.current.load().faults(now)
    }

    /// Whether a trusted authority, or an intermediate authority of this node's own certificate,
    /// signed `list`.
    pub(crate) fn has_signed(&self, list: &RevocationList) -> bool {
        let current = self.current.load();
        let mut signers = current.authorities.iter().chain(&current.chain[1..]);
        signers.any(|authority| list.is_signed_by(authority))
    }

    /// Returns when `list` revoked this node's certificate, if it did and its signature is valid.
    #[must_use]
    pub fn revoked_by(&self, list: &RevocationList) -> Option<WallTime> {
        let revoked = self.chain().iter().find_map(|it| list.revoked_at(&CertificateId::of(it)?));
        revoked.filter(|_| self.has_signed(list))
    }

    pub(crate) fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.current.load().chain.clone()
    }

    pub(crate) fn dial(&self) -> Result<Session, rustls::Error> {
        // The peer's name is checked after the TLS handshake, once the peer has identified itself.
        // This name is only a placeholder and must not reveal which node is being dialled.
        let name = ServerName::try_from("purlin").expect("a DNS name");
        let config = Arc::clone(&self.current.load().client);
        Ok(Session::new(ClientConnection::new(config, name)?.into()))
    }

    pub(crate) fn accept(&self) -> Result<Session, rustls::Error> {
        let config = Arc::clone(&self.current.load().server);
        Ok(Session::new(ServerConnection::new(config)?.into()))
    }
}

impl LoadedIdentity {
    fn faults(&self, now: WallTime) -> Vec<String> {
        let mut faults = Vec::new();
        match &self.issuer {
            Ok(_) => {}
            Err(webpki::Error::UnknownIssuer) => faults.push(
                "was issued by another authority than the one in tls.ca: no peer would accept it"
                    .to_owned(),
            ),
            Err(webpki::Error::RequiredEkuNotFoundContext(_)) => faults.push(
                "must be for server and client authentication, as each node is both: issue it with both usages"
                    .to_owned(),
            ),
            Err(error) => faults.push(format!("would be refused by every peer: {error}")),
        }
        if self.summary.not_before > now {
            faults.push("is not valid yet: check this machine's clock".to_owned());
        }
        if self.summary.valid_for_millis(now) == 0 {
            faults.push("has expired: issue another one with `purlin cert issue`".to_owned());
        }
        faults
    }
}

impl Files {
    fn load(&self) -> Result<LoadedIdentity, CertError> {
        load(
            ring(),
            (&self.authority, &certs::read(&self.authority)?),
            (&self.certificate, &certs::read(&self.certificate)?),
            (&self.key, &certs::read_key(&self.key)?),
        )
    }
}

pub(crate) fn ring() -> Arc<CryptoProvider> {
    #[expect(
        deprecated,
        reason = "aws-lc-rs has post-quantum key exchange, and its C code takes several times as long to build"
    )]
    let mut ring = rustls::crypto::ring::default_provider();
    // A rustls server chooses P-384 whenever it is offered, and ring computes it slowly. Earlier
    // releases offer X25519 too.
    ring.kx_groups.retain(|group| group.name() != rustls::NamedGroup::secp384r1);
    Arc::new(ring)
}

fn load(
    provider: Arc<CryptoProvider>,
    authority: (&Path, &str),
    certificate: (&Path, &str),
    key: (&Path, &str),
) -> Result<LoadedIdentity, CertError> {
    fn malformed<'a, E: std::fmt::Display>(path: &'a Path) -> impl Fn(E) -> CertError + 'a {
        |error| CertError::Malformed { path: path.to_owned(), why: error.to_string() }
    }
    let authorities = certificates(authority.1).map_err(malformed(authority.0))?;
    let mut roots = RootCertStore::empty();
    for root in &authorities {
        roots.add(root.clone()).map_err(malformed(authority.0))?;
    }
    let roots = Arc::new(roots);
    let mut chain = certificates(certificate.1).map_err(malformed(certificate.0))?;
    let key_der = PrivateKeyDer::from_pem_slice(key.1.as_bytes())
        .map_err(|error| malformed(key.0)(certs::describe_key_error(key.1, &error)))?;
    let signing =
        provider.key_provider.load_private_key(key_der.clone_key()).map_err(malformed(key.0))?;
    let is_own = |certificate: &CertificateDer<'static>| {
        let pair = CertifiedKey::new(vec![certificate.clone()], Arc::clone(&signing));
        let unknown = rustls::Error::InconsistentKeys(InconsistentKeys::Unknown);
        pair.keys_match().map_or_else(|error| error == unknown, |()| true)
    };
    // TLS requires the node's own certificate first; some tools write the authority's first.
    match chain.iter().position(is_own) {
        Some(own) => chain.swap(0, own),
        None => {
            CertificateSummary::of_der(&chain[0]).map_err(malformed(certificate.0))?;
            let why =
                format!("it is not the key of the certificate in {}", certificate.0.display());
            return Err(malformed(key.0)(why));
        }
    }
    let summary = CertificateSummary::of_der(&chain[0]).map_err(malformed(certificate.0))?;
    let issuer = match issuer_of(&chain, &authorities, &provider) {
        Ok(issuer) => {
            Ok(CertificateSummary::of_der(issuer).map_err(malformed(authority.0))?.not_after)
        }
        Err(error) => Err(error),
    };

    let checker =
        WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
            .build()
            .map_err(malformed(authority.0))?;
    let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(malformed(certificate.0))?
        .with_client_cert_verifier(checker)
        .with_single_cert(chain.clone(), key_der.clone_key())
        .map_err(malformed(key.0))?;
    // Connections are long-lived: resumption would only add messages and state.
    server.send_tls13_tickets = 0;

    let verifier = AuthorityOnly { roots, algorithms: provider.signature_verification_algorithms };
    let mut client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(malformed(certificate.0))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_auth_cert(chain.clone(), key_der)
        .map_err(malformed(key.0))?;
    client.resumption = Resumption::disabled();
    client.enable_sni = false;
    let fingerprint = Fingerprint::of([authority.1, certificate.1, key.1]);
    Ok(LoadedIdentity {
        client: Arc::new(client),
        server: Arc::new(server),
        summary,
        chain,
        authorities,
        issuer,
        fingerprint,
    })
}

/// All certificates of a PEM text, at least one.
pub(crate) fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let found = found.map_err(|error| certs::describe_pem_error(&error).to_owned())?;
    match found.is_empty() {
        true => Err(certs::describe_pem_error(&pem::Error::NoItemsFound).to_owned()),
        false => Ok(found),
    }
}

/// Which of `authorities` issued the first certificate of `chain`, by the rules that other nodes
/// apply to it as a server and as a client. Its dates are not checked.
fn issuer_of<'a>(
    chain: &[CertificateDer<'_>],
    authorities: &'a [CertificateDer<'_>],
    provider: &CryptoProvider,
) -> Result<&'a CertificateDer<'a>, webpki::Error> {
    let (own, intermediates) = chain.split_first().ok_or(webpki::Error::UnknownIssuer)?;
    let own = webpki::EndEntityCert::try_from(own)?;
    let begins = |der| CertificateSummary::of_der(der).map_or(0, |it| it.not_before.as_millis());
    let all_have_begun = chain.iter().map(begins).max().unwrap_or_default();
    let time = UnixTime::since_unix_epoch(Duration::from_millis(all_have_begun));
    let algorithms = provider.signature_verification_algorithms.all;
    let is_issuer = |authority: &CertificateDer<'_>| {
        let anchors = [webpki::anchor_from_trusted_cert(authority)?];
        for usage in [KeyUsage::server_auth(), KeyUsage::client_auth()] {
            own.verify_for_usage(algorithms, &anchors, intermediates, time, usage, None, None)?;
        }
        Ok(())
    };
    let mut refusal = webpki::Error::UnknownIssuer;
    for authority in authorities {
        match is_issuer(authority) {
            Ok(()) => return Ok(authority),
            Err(webpki::Error::UnknownIssuer) => {}
            Err(error) => refusal = error,
        }
    }
    Err(refusal)
}

/// Verifies that the authority issued the certificate. The name is checked afterwards against the
/// handshake's claim ([`Session::is_for`]), because a node that knows only an address cannot know
/// the name before.
#[doc(hidden)]
#[derive(Debug)]
pub struct AuthorityOnly {
    pub roots: Arc<RootCertStore>,
    pub algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for AuthorityOnly {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let certificate = ParsedCertificate::try_from(end_entity)?;
        rustls::client::verify_server_cert_signed_by_trust_anchor(
            &certificate,
            &self.roots,
            intermediates,
            now,
            self.algorithms.all,
        )?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        // Only BEAM nodes use TLS 1.2. The transport does not offer it.
        rustls::crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// How much plaintext is turned into records before they go to the socket.
const ENCRYPT_BYTES: usize = 128 << 10;

/// The result of a write attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteStatus {
    /// All bytes were written to the socket.
    All,
    /// The socket's send buffer is full.
    Blocked,
}

/// A TLS session and the plaintext queued for encryption.
#[derive(Debug)]
pub(crate) struct Session {
    tls: Connection,
    pub(crate) batch: Vec<u8>,
    /// How much of `batch` is encrypted.
    at: usize,
    /// Whether `close_notify` is queued or sent.
    is_closed: bool,
}

impl Session {
    fn new(mut tls: Connection) -> Self {
        // Bounded by the outbox instead, which counts plaintext.
        tls.set_buffer_limit(None);
        Self { tls, batch: Vec::new(), at: 0, is_closed: false }
    }

    pub(crate) fn is_handshaking(&self) -> bool {
        self.tls.is_handshaking()
    }

    /// The certificates that the peer presented, its own first.
    pub(crate) fn peer_chain(&self) -> &[CertificateDer<'static>] {
        self.tls.peer_certificates().unwrap_or_default()
    }

    /// Whether the peer's certificate is for exactly `node`. Node names are case-sensitive, unlike
    /// DNS names, so the usual name check is not enough.
    pub(crate) fn is_for(&self, node: &NodeName) -> bool {
        let leaf = self.tls.peer_certificates().and_then(<[_]>::first);
        let Some(Ok(leaf)) = leaf.map(webpki::EndEntityCert::try_from) else {
            return false;
        };
        let Ok(name) = ServerName::try_from(node.as_str()) else {
            return false;
        };
        leaf.verify_is_valid_for_subject_name(&name).is_ok()
            && leaf.valid_dns_names().any(|found| found == node.as_str())
    }

    /// Decrypts received records and appends the plaintext to `plain`. Returns `true` if the peer
    /// sent `close_notify`.
    pub(crate) fn receive(
        &mut self,
        mut records: &[u8],
        plain: &mut Vec<u8>,
    ) -> Result<bool, rustls::Error> {
        // rustls answers a damaged record with an alert, and asserts that none follows `close_notify`.
        while !records.is_empty() && !self.is_closed {
            match self.tls.read_tls(&mut records) {
                // The peer already sent `close_notify`; ignore any later bytes.
                Ok(0) => return Ok(true),
                Ok(_) => {}
                // Occurs only if the plaintext buffer is full, and the code below drains it.
                Err(_) => return Err(rustls::Error::General("record buffer full".to_owned())),
            }
            let state = self.tls.process_new_packets()?;
            let closed = state.peer_has_closed();
            if state.plaintext_bytes_to_read() > 0 {
                self.drain_plaintext(plain);
            }
            if closed {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn drain_plaintext(&mut self, plain: &mut Vec<u8>) {
        let mut reader = self.tls.reader();
        // An error means that no data is available or that the stream has ended.
        while let Ok(chunk) = reader.fill_buf() {
            let bytes = chunk.len();
            if bytes == 0 {
                return;
            }
            plain.extend_from_slice(chunk);
            reader.consume(bytes);
        }
    }

    /// Queues `bytes` for sending; nothing is written yet.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.batch.extend_from_slice(bytes);
    }

    /// Queues a TLS `close_notify` alert. Records that arrive later are discarded.
    pub(crate) fn push_close_notify(&mut self) {
        self.is_closed = true;
        self.tls.send_close_notify();
    }

    pub(crate) fn batch_left(&self) -> usize {
        self.batch.len() - self.at
    }

    /// Whether the session has bytes of its own to write, such as a key update.
    pub(crate) fn wants_control_write(&self) -> bool {
        self.tls.wants_write()
    }

    pub(crate) fn wants_write(&self) -> bool {
        self.tls.wants_write() || self.at < self.batch.len()
    }

    /// Encrypts what was pushed and writes it to `socket` until that is full.
    pub(crate) fn write_to(&mut self, socket: &mut dyn Write) -> io::Result<WriteStatus> {
        loop {
            while self.tls.wants_write() {
                match self.tls.write_tls(socket) {
                    Ok(_) => {}
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                        return Ok(WriteStatus::Blocked);
                    }
                    Err(error) => return Err(error),
                }
            }
            if self.at == self.batch.len() {
                self.batch.clear();
                self.at = 0;
                return Ok(WriteStatus::All);
            }
            let end = self.batch.len().min(self.at + ENCRYPT_BYTES);
            self.at += self.tls.writer().write(&self.batch[self.at..end])?;
        }
    }
}
