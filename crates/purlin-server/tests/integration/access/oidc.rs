//! JWTs, with keys from a web server that the test controls.

use std::sync::{Arc, Mutex};

use axum::{
    Json, Router,
    http::{HeaderMap, StatusCode},
    routing::get,
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use purlin::DevAuthority;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};

use super::{Served, end_reason};
use crate::cluster::SseReader;

/// Serves a discovery document and one key, or 503 while the key is `None`.
struct Provider {
    issuer: String,
    key: Arc<Mutex<Option<u8>>>,
}

/// The keys 1 and 11 have the same id.
fn key_id(key: u8) -> String {
    (key % 10).to_string()
}

fn pair(key: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[key; 32]).unwrap()
}

impl Provider {
    async fn start(key: Option<u8>) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let issuer = format!("http://{}", listener.local_addr().unwrap());
        let discovery = Json(json!({"issuer": issuer, "jwks_uri": format!("{issuer}/keys")}));
        let key = Arc::new(Mutex::new(key));
        let served = Arc::clone(&key);
        let keys = async move |headers: HeaderMap| {
            headers.get("user-agent").ok_or(StatusCode::FORBIDDEN)?;
            let key = served.lock().unwrap().ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
            let x = URL_SAFE_NO_PAD.encode(pair(key).public_key());
            let key = json!({"kty": "OKP", "crv": "Ed25519", "kid": key_id(key), "x": x});
            Ok::<_, StatusCode>(Json(json!({ "keys": [key] })))
        };
        let routes = Router::new().route("/.well-known/openid-configuration", get(discovery));
        tokio::spawn(axum::serve(listener, routes.route("/keys", get(keys))).into_future());
        Self { issuer, key }
    }

    fn publish(&self, key: Option<u8>) {
        *self.key.lock().unwrap() = key;
    }

    /// Signs the claims of an operator, with `changes`.
    fn token(&self, key: u8, changes: &Value) -> String {
        let mut claims = json!({
            "iss": self.issuer, "aud": "purlin", "sub": "ada", "exp": 1_u64 << 40, "roles": ["ops"],
        });
        claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let parts = [json!({"alg": "EdDSA", "kid": key_id(key)}), claims];
        let message = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        format!("{message}.{}", URL_SAFE_NO_PAD.encode(pair(key).sign(message.as_bytes())))
    }

    async fn start_node(&self, dir: &std::path::Path) -> Served {
        let builder = Served::builder("n1", &DevAuthority::new().unwrap(), dir);
        let builder =
            builder.set("oidc.issuer", self.issuer.clone()).set("oidc.audience", "purlin");
        Served::start(builder.set("oidc.operate", "ops")).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_jwt_has_the_role_and_the_grants_of_its_claims() {
    let (provider, dir) = (Provider::start(Some(1)).await, tempfile::tempdir().unwrap());
    let n1 = provider.start_node(dir.path()).await;
    for (claims, line, code) in [
        (json!({}), "PUT /v1/registers/b", "ok"),
        (json!({}), "GET /v1/tokens", "role_required"),
        (json!({"roles": ["guest"]}), "GET /v1/node", "role_required"),
        (json!({"purlin_grants": ["state:a"]}), "PUT /v1/registers/a", "ok"),
        (json!({"purlin_grants": ["state:a"]}), "PUT /v1/registers/b", "grant_required"),
        (json!({"aud": "mail"}), "GET /v1/node", "token_wrong"),
        (json!({"exp": 1}), "GET /v1/node", "token_wrong"),
    ] {
        assert_eq!(
            n1.admin.with(&provider.token(1, &claims)).code(line, "x").await,
            code,
            "{claims}"
        );
    }
    assert!(n1.admin.json("GET /v1/audit", "").await.to_string().contains("oidc:ada"));
    n1.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_follows_the_keys_through_outages_and_a_rotation() {
    let (provider, dir) = (Provider::start(None).await, tempfile::tempdir().unwrap());
    let n1 = provider.start_node(dir.path()).await;
    let code =
        async |key| n1.admin.with(&provider.token(key, &json!({}))).code("GET /v1/node", "").await;
    assert_eq!(code(1).await, "provider_unavailable");
    provider.publish(Some(1));
    assert_eq!(code(1).await, "ok");
    provider.publish(None);
    assert_eq!([code(2).await, code(1).await], ["provider_unavailable", "ok"]);
    provider.publish(Some(2));
    assert_eq!([code(2).await, code(1).await], ["ok", "token_wrong"]);
    n1.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expiring_jwt_ends_its_stream() {
    let (provider, dir) = (Provider::start(Some(1)).await, tempfile::tempdir().unwrap());
    let n1 = provider.start_node(dir.path()).await;
    // A node allows 30 s for clock skew. A busy machine may need a longer lifetime.
    for remaining_s in [2, 8, 30] {
        let exp = n1.node.clock().wall().as_millis() / 1_000 - 30 + remaining_s;
        let caller = n1.admin.with(&provider.token(1, &json!({ "exp": exp })));
        let response = caller.request("GET /v1/events", "").await;
        if response.status() == 200 {
            assert_eq!(end_reason(SseReader::new(response)).await, "unauthorized");
            return n1.stop().await;
        }
    }
    panic!("no token was accepted");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_key_is_fetched_and_ends_the_streams_of_the_old_one() {
    let (provider, dir) = (Provider::start(Some(1)).await, tempfile::tempdir().unwrap());
    let n1 = provider.start_node(dir.path()).await;
    let caller = |key| n1.admin.with(&provider.token(key, &json!({})));
    for (old, new) in [(1, 11), (11, 2)] {
        let stream = caller(old).open("/v1/events").await;
        provider.publish(Some(new));
        assert_eq!(caller(new).code("GET /v1/node", "").await, "ok");
        assert_eq!(end_reason(stream).await, "unauthorized");
    }
    n1.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_come_from_a_file_or_from_a_provider_that_needs_a_token() {
    let (provider, dir) = (Provider::start(None).await, tempfile::tempdir().unwrap());
    let x = URL_SAFE_NO_PAD.encode(pair(1).public_key());
    let keys = json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": "1", "x": x}]}).to_string();
    let file = |name: &str, text: &str| {
        std::fs::write(dir.path().join(name), text).unwrap();
        dir.path().join(name).display().to_string()
    };
    let from_file = vec![("oidc.keys_file", file("keys", &keys))];
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let guarded = async move |headers: HeaderMap| {
        let has_token = headers.get("authorization").is_some_and(|it| it == "Bearer abc");
        has_token.then(|| keys.clone()).ok_or(StatusCode::FORBIDDEN)
    };
    tokio::spawn(axum::serve(listener, Router::new().route("/", get(guarded))).into_future());
    let with_token = vec![("oidc.keys_url", url), ("oidc.token_file", file("token", "abc\n"))];
    for (name, settings) in [("n1", from_file), ("n2", with_token)] {
        let builder = Served::builder(name, &DevAuthority::new().unwrap(), dir.path())
            .set("oidc.issuer", provider.issuer.clone())
            .set("oidc.audience", "purlin")
            .set("oidc.operate", "ops");
        let builder = settings.into_iter().fold(builder, |it, (key, value)| it.set(key, value));
        let node = Served::start(builder).await;
        let caller = node.admin.with(&provider.token(1, &json!({})));
        assert_eq!(caller.code("GET /v1/node", "").await, "ok", "{name}");
        node.stop().await;
    }
}
