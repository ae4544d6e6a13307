use ring::{
    hmac,
    signature::{Ed25519KeyPair, KeyPair as _},
};
use serde_json::json;

use super::*;

const NOW: WallTime = WallTime::from_millis(1_000_000);

/// Keys, and one token per algorithm, that PyJWT wrote.
const PYJWT: &str = include_str!("../../fixtures/pyjwt.json");

fn policy() -> Policy {
    Policy {
        issuer: "https://id.example".to_owned(),
        audience: "purlin".to_owned(),
        roles_claim: "roles".to_owned(),
        roles: vec![("dev".to_owned(), Role::Read), ("ops".to_owned(), Role::Operate)],
    }
}

fn pair(seed: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap()
}

fn jwk(seed: u8) -> Value {
    let x = URL_SAFE_NO_PAD.encode(pair(seed).public_key());
    json!({"kty": "OKP", "crv": "Ed25519", "kid": "k1", "x": x})
}

fn key_set(keys: Value) -> KeySet {
    KeySet::parse(json!({ "keys": keys }).to_string().as_bytes()).unwrap()
}

/// Encodes `header` and valid claims with `changes`. A null removes its claim.
fn unsigned(header: &Value, changes: &Value) -> String {
    let mut claims = json!({
        "iss": "https://id.example", "aud": "purlin", "sub": "ada", "exp": 2000, "roles": ["dev"],
    });
    let claims = claims.as_object_mut().unwrap();
    claims.extend(changes.as_object().unwrap().clone());
    claims.retain(|_, value| !value.is_null());
    [header.to_string(), json!(claims).to_string()].map(|it| URL_SAFE_NO_PAD.encode(it)).join(".")
}

fn signed(seed: u8, header: &Value, changes: &Value) -> String {
    let message = unsigned(header, changes);
    format!("{message}.{}", URL_SAFE_NO_PAD.encode(pair(seed).sign(message.as_bytes())))
}

fn verify_with(policy: &Policy, changes: &Value) -> Result<Subject, JwtError> {
    let token = signed(1, &json!({"alg": "EdDSA", "kid": "k1"}), changes);
    policy.verify(&token, &key_set(json!([jwk(1)])), NOW)
}

#[test]
fn tokens_of_another_implementation_verify_with_every_algorithm() {
    let fixture: Value = serde_json::from_str(PYJWT).unwrap();
    let keys = KeySet::parse(PYJWT.as_bytes()).unwrap();
    let tokens = fixture["tokens"].as_object().unwrap();
    assert_eq!(tokens.len(), 9);
    for (algorithm, token) in tokens {
        let token = token.as_str().unwrap();
        assert_eq!(policy().verify(token, &keys, NOW).unwrap().name, "ada", "{algorithm}");
        let [header, _, signature] = token.split('.').collect::<Vec<_>>()[..] else { panic!() };
        let other = unsigned(&json!({}), &json!({"roles": "ops"}));
        let altered = [header, other.split_once('.').unwrap().1, signature].join(".");
        assert_eq!(policy().verify(&altered, &keys, NOW), Err(JwtError::Signature), "{algorithm}");
    }
}

#[test]
fn each_invalid_claim_is_refused_with_its_cause() {
    for (changes, error) in [
        (json!({"iss": "https://id.example/"}), JwtError::Issuer),
        (json!({"iss": null}), JwtError::Issuer),
        (json!({"aud": ["mail", "purlin2"]}), JwtError::Audience),
        (json!({"aud": null}), JwtError::Audience),
        (json!({"exp": 970}), JwtError::Expired),
        (json!({"exp": null}), JwtError::Claim("exp")),
        (json!({"exp": "2000"}), JwtError::Claim("exp")),
        (json!({"exp": 1e300}), JwtError::Claim("exp")),
        (json!({"nbf": 1031}), JwtError::Early),
        (json!({"sub": ""}), JwtError::Claim("sub")),
        (json!({"roles": "guest dev"}), JwtError::NoRole),
        (json!({"purlin_grants": []}), JwtError::Claim("purlin_grants")),
        (json!({"purlin_grants": 7}), JwtError::Claim("purlin_grants")),
        (json!({"purlin_grants": ["kv:a", "keys"]}), JwtError::Claim("purlin_grants")),
    ] {
        assert_eq!(verify_with(&policy(), &changes), Err(error), "{changes}");
    }
}

#[test]
fn clocks_may_differ_by_thirty_seconds() {
    let subject = verify_with(&policy(), &json!({"exp": 970.5, "nbf": 1030})).unwrap();
    assert_eq!(subject.expires_at, WallTime::from_millis(1_000_500));
}

#[test]
fn the_strongest_listed_role_applies() {
    for (claim, changes) in [
        ("roles", json!({"roles": ["dev", "ops", "guest"]})),
        ("realm.roles", json!({"realm": {"roles": ["ops"]}})),
        ("https://a.example/roles", json!({"https://a.example/roles": "ops"})),
        ("scope", json!({"scope": "openid ops"})),
        ("scp", json!({"scp": "openid ops"})),
        ("kubernetes.io.namespace", json!({"kubernetes.io": {"namespace": "ops"}})),
        ("access.a.example.roles", json!({"access": {"a": {}, "a.example": {"roles": ["ops"]}}})),
    ] {
        let policy = Policy { roles_claim: claim.to_owned(), ..policy() };
        assert_eq!(verify_with(&policy, &changes).unwrap().permissions.role, Role::Operate);
    }
}

#[test]
fn the_grants_claim_restricts_the_role() {
    let subject = verify_with(&policy(), &json!({"purlin_grants": ["kv:a/"]})).unwrap();
    assert_eq!(subject.permissions.grants, ["kv:a/".parse().unwrap()]);
}

#[test]
fn a_token_cannot_choose_a_weaker_algorithm_or_its_own_key() {
    let none = json!({});
    let public = pair(1).public_key().as_ref().to_vec();
    let symmetric = json!({"kty": "oct", "kid": "k1", "k": URL_SAFE_NO_PAD.encode(&public)});
    let keys = key_set(json!([jwk(1), symmetric]));
    let message = unsigned(&json!({"alg": "HS256", "kid": "k1"}), &none);
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &public), message.as_bytes());
    for (token, error) in [
        (format!("{}.", unsigned(&json!({"alg": "none"}), &none)), JwtError::Algorithm),
        (format!("{message}.{}", URL_SAFE_NO_PAD.encode(tag)), JwtError::Algorithm),
        (signed(1, &json!({"alg": "ES256", "kid": "k1"}), &none), JwtError::UnknownKey),
        (signed(1, &json!({"alg": "RS256", "kid": "k1"}), &none), JwtError::UnknownKey),
        (signed(1, &json!({"alg": "EdDSA", "crit": ["b64"]}), &none), JwtError::Algorithm),
        (
            signed(2, &json!({"alg": "EdDSA", "kid": "k1", "jwk": jwk(2)}), &none),
            JwtError::Signature,
        ),
        (signed(2, &json!({"alg": "EdDSA"}), &none), JwtError::UnknownKey),
    ] {
        assert_eq!(policy().verify(&token, &keys, NOW), Err(error), "{token}");
    }
}

#[test]
fn a_key_is_used_only_as_the_provider_declares() {
    let token = signed(1, &json!({"alg": "EdDSA", "kid": "k1"}), &json!({}));
    for (field, value) in [("use", "enc"), ("alg", "ES256"), ("kid", "k2")] {
        let mut key = jwk(1);
        key[field] = value.into();
        assert_eq!(policy().verify(&token, &key_set(json!([key])), NOW), Err(JwtError::UnknownKey));
    }
}

#[test]
fn malformed_text_is_refused() {
    let deep = URL_SAFE_NO_PAD.encode("{\"a\":".repeat(2_000));
    let large = signed(1, &json!({"alg": "EdDSA"}), &json!({"pad": "x".repeat(20_000)}));
    for token in ["", "..", "a.b", "é.é.é", "e30.e30.e30.e30", &format!("e30.{deep}.e30"), &large]
    {
        let refused = policy().verify(token, &key_set(json!([jwk(1)])), NOW);
        assert_eq!(refused, Err(JwtError::Malformed), "{token:.40}");
    }
}

#[test]
fn a_named_key_is_found_in_a_large_key_set() {
    let mut keys = vec![jwk(1); 100];
    keys[99]["kid"] = "last".into();
    let token = signed(1, &json!({"alg": "EdDSA", "kid": "last"}), &json!({}));
    assert!(policy().verify(&token, &key_set(json!(keys)), NOW).is_ok());
}
