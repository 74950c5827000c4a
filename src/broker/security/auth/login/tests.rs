//! Tests of JWTs and of the cache of their keys. Logins of whole nodes are tested in `tests/nodes/gateway/login.rs`.

use super::{
    jwks::Jwks,
    jwt::{Claims, Jwt, KeySet},
};
use crate::{
    config::OAuth,
    runtime::{Background, Env, TaskSet},
    security::auth::test_provider::Provider,
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use highwater_protocol::sasl::Failure;
use ring::hmac;
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};

const NOW_MS: u64 = 1_000_000;
const HEADER: &str = r#"{"alg":"EdDSA","kid":"1"}"#;

fn config() -> OAuth {
    OAuth { issuer: Some("i".into()), audience: Some("a".into()), ..OAuth::default() }
}

fn claims() -> Value {
    json!({ "iss": "i", "aud": "a", "sub": "ada", "exp": 2_000 })
}

fn verify_with(keys: &str, token: &str, config: &OAuth) -> Result<Claims, Failure> {
    Jwt::parse(token)?.verify(&KeySet::parse(keys.as_bytes()).unwrap(), config, NOW_MS)
}

fn verify(token: &str) -> Result<Claims, &'static str> {
    verify_with(&Provider::key_set(&[&Provider::new(1)]), token, &config()).map_err(|failure| failure.0)
}

#[test]
fn jwt_needs_the_configured_issuer_and_audience_a_user_and_a_future_expiry() {
    for (name, value, expected) in [
        ("aud", json!(["other", "a"]), None),
        ("nbf", json!(1_029.5), None),
        ("aud", json!("other"), Some("wrong audience")),
        ("aud", json!(["aa"]), Some("wrong audience")),
        ("aud", Value::Null, Some("wrong audience")),
        ("iss", json!("i/"), Some("wrong issuer")),
        ("iss", Value::Null, Some("wrong issuer")),
        ("exp", json!(1_000), Some("the token has expired")),
        ("exp", json!(-1), Some("the token has expired")),
        ("exp", json!("2000"), Some("the token has no expiry")),
        ("nbf", json!(1_031), Some("the token is not valid yet")),
        ("sub", json!("ANONYMOUS"), Some("the token has no valid user name")),
        ("sub", json!("a\nb"), Some("the token has no valid user name")),
    ] {
        let mut claims = claims();
        claims[name] = value;
        assert_eq!(verify(&Provider::new(1).sign(HEADER, &claims.to_string())).err(), expected, "{claims}");
    }
}

#[test]
fn jwt_user_comes_from_the_configured_claim_with_its_prefix() {
    let provider = Provider::new(1);
    let keys = Provider::key_set(&[&provider]);
    let token = provider.issue("ada", 2_000_000);
    let renamed = OAuth { user_claim: Some("iss".into()), user_prefix: Some("sso-".into()), ..config() };
    let expected = Claims { user: "sso-i".parse().unwrap(), groups: Vec::new(), expires_at_ms: 2_000_000 };
    assert_eq!(verify_with(&keys, &token, &renamed), Ok(expected));

    // A node starts even if its config was built in code without the checks of a file.
    assert!(verify_with(&keys, &token, &OAuth::default()).is_err());
}

#[test]
fn jwt_groups_come_from_a_list_a_text_or_a_nested_claim() {
    let keys = Provider::key_set(&[&Provider::new(1)]);
    for (claim, value, expected) in [
        ("groups", json!(["b", "a", "b", 7, ""]), "sso-a sso-b"),
        ("groups", json!("a"), "sso-a"),
        ("groups.roles", json!({ "roles": ["a"] }), "sso-a"),
        ("other", json!(["a"]), ""),
    ] {
        let mut claims = claims();
        claims["groups"] = value;
        let config = OAuth { groups_claim: Some(claim.into()), group_prefix: Some("sso-".into()), ..config() };
        let groups = verify_with(&keys, &Provider::new(1).sign(HEADER, &claims.to_string()), &config).unwrap().groups;
        assert_eq!(Vec::from_iter(groups.iter().map(ToString::to_string)).join(" "), expected, "{claims}");
    }
}

#[test]
fn jwt_without_a_matching_signature_is_rejected() {
    let claims = claims().to_string();
    let unsigned = |header: &str| format!("{}.{}", URL_SAFE_NO_PAD.encode(header), URL_SAFE_NO_PAD.encode(&claims));
    assert_eq!(verify(&format!("{}.", unsigned(r#"{"alg":"none"}"#))), Err("the token is not signed"));

    // The public key serves as the secret of an HMAC.
    let keys: Value = serde_json::from_str(&Provider::key_set(&[&Provider::new(1)])).unwrap();
    let public = URL_SAFE_NO_PAD.decode(keys["keys"][0]["x"].as_str().unwrap()).unwrap();
    let confused = unsigned(r#"{"alg":"HS256","kid":"1"}"#);
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &public), confused.as_bytes());

    let foreign: Value = serde_json::from_str(&Provider::key_set(&[&Provider::new(2)])).unwrap();
    for token in [
        format!("{confused}.{}", URL_SAFE_NO_PAD.encode(tag)),
        Provider::new(1).sign(r#"{"alg":"none"}"#, &claims),
        Provider::new(1).sign(r#"{"alg":"ES256"}"#, &claims),
        Provider::new(2).sign(HEADER, &claims),
        Provider::new(2).sign(&json!({ "alg": "EdDSA", "jwk": foreign["keys"][0] }).to_string(), &claims),
    ] {
        assert_eq!(verify(&token), Err("wrong signature or algorithm"));
    }
    assert!(verify(&Provider::new(1).sign(r#"{"alg":"EdDSA","crit":["b64"]}"#, &claims)).is_err());
}

/// The keys and tokens in the file were made with Python's `cryptography`.
#[test]
fn jwts_of_another_implementation_verify_only_with_keys_for_their_algorithm() {
    let vectors: Value = serde_json::from_str(include_str!("vectors.json")).unwrap();
    let tokens = vectors["tokens"].as_object().unwrap();
    assert_eq!(tokens.len(), 8);

    for (algorithm, token) in tokens {
        let is_valid_with = |name: &str, value: Value| {
            let mut keys = vectors.clone();
            keys["keys"].as_array_mut().unwrap().iter_mut().for_each(|key| key[name] = value.clone());
            verify_with(&keys.to_string(), token.as_str().unwrap(), &config()).is_ok()
        };
        assert!(is_valid_with("alg", json!(algorithm)) && is_valid_with("use", json!("sig")), "{algorithm}");
        assert!(!is_valid_with("alg", json!("EdDSA")) && !is_valid_with("use", json!("enc")), "{algorithm}");
    }
}

async fn has_key(jwks: &Arc<Jwks>, provider: u8) -> bool {
    let token = Provider::new(provider).issue("ada", 0);
    let jwt = Jwt::parse(&token).unwrap();
    jwks.keys_for(&jwt).await.is_ok_and(|keys| keys.has_key_for(&jwt))
}

#[tokio::test(start_paused = true)]
async fn rotated_keys_are_loaded_at_a_limited_rate_and_a_broken_file_changes_nothing() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let publish = |id| std::fs::write(&file, format!("\u{feff}{}\r\n", Provider::key_set(&[&Provider::new(id)])));
    let wait = |seconds| tokio::time::sleep(Duration::from_secs(seconds));

    let test = async {
        let env = Env::simulated(1, NOW_MS, TaskSet::default());
        let jwks =
            Jwks::start(&env, &OAuth { jwks_file: Some(file.path().into()), ..config() }, &Background::default());
        assert!(!has_key(&jwks, 1).await);

        publish(1).unwrap();
        assert!(!has_key(&jwks, 1).await, "unknown keys should not cause a load each");
        wait(10).await;
        assert!(has_key(&jwks, 1).await);

        std::fs::write(&file, "{").unwrap();
        wait(300).await;
        assert!(has_key(&jwks, 1).await);

        publish(2).unwrap();
        wait(10).await;
        assert!(has_key(&jwks, 2).await && !has_key(&jwks, 1).await);
        let token = Provider::new(3).issue("ada", 0);
        let error = jwks.keys_for(&Jwt::parse(&token).unwrap()).await.err().unwrap();
        assert_eq!(error.code, highwater_protocol::api::Code::NotReady, "the key may be newer than the last load");

        publish(3).unwrap();
        wait(300).await;
        assert!(!has_key(&jwks, 2).await, "a withdrawn key should stop working");
    };
    tokio::task::LocalSet::new().run_until(test).await;
}

#[cfg(feature = "http")]
#[tokio::test]
async fn key_set_is_fetched_only_from_a_trusted_server_and_up_to_its_size_limit() {
    use highwater_protocol::{tls, types::NodeId};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let env = Env::real();
    let [trusted, other] = ["a", "b"].map(|name| tls::Authority::create(name, 10, env.now_ms()).unwrap());
    let identity = trusted.issue_node(NodeId(1), &["127.0.0.1".into()], 10).unwrap().identity().unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(tls::tcp_listener_config(&identity, None).unwrap()));
    let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let ca = tempfile::NamedTempFile::new().unwrap();
    let url = format!("https://{}/keys", socket.local_addr().unwrap());
    let config = OAuth { jwks_url: Some(url), jwks_ca: Some(ca.path().into()), ..config() };

    let chunked = "200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nab\r\n2\r\ncd\r\n0\r\n\r\n";
    for (authority, response, expected) in [
        (&trusted, chunked, "abcd"),
        (&other, chunked, "invalid peer certificate"),
        (&trusted, "200 OK\r\ncontent-length: 9\r\n\r\n123456789", "larger than 8 bytes"),
        (&trusted, "302 Found\r\nlocation: /other\r\ncontent-length: 0\r\n\r\n", "302 Found"),
    ] {
        std::fs::write(&ca, authority.certificate_pem()).unwrap();
        let serve = async {
            let mut stream = acceptor.accept(socket.accept().await?.0).await?;
            let _length = stream.read(&mut [0; 1_024]).await?;
            stream.write_all(format!("HTTP/1.1 {response}").as_bytes()).await?;
            stream.shutdown().await
        };

        let (fetched, _) = tokio::join!(super::https::get(&env, &config, 8), serve);
        let outcome = fetched.map_or_else(|error| error.to_string(), |body| String::from_utf8(body).unwrap());
        assert!(outcome.contains(expected), "{outcome}");
    }
}
