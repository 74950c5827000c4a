//! Fuzz targets of the parsers that run before a client has logged in: SASL messages, tokens, JWTs and key sets.

use super::{Input, KIB, MIB, Target};
use highwater_broker::{
    config::OAuth,
    security::auth::{
        jwt::{Jwt, KeySet},
        test_provider::Provider,
    },
};
use highwater_protocol::{
    construct,
    sasl::{messages, scram, token},
    types::security::ScramMechanism,
};

pub(super) const TARGETS: [Target; 2] = [
    Target { name: "sasl", run: sasl, seeds: sasl_seeds, allocates_max: 64 * KIB },
    Target { name: "jwt", run: jwt, seeds: jwt_seeds, allocates_max: MIB },
];

const SALT: &[u8] = b"salt";

/// Fuzzes each mechanism with two messages, separated by a line feed. Checks that no guess proves a password, and that
/// a client with the password succeeds under any name.
fn sasl(data: &[u8]) {
    let mut lines = data.splitn(2, |byte| *byte == b'\n');
    let first = lines.next().unwrap_or_default();
    let last = lines.next().unwrap_or_default();
    let text = String::from_utf8_lossy(first);

    let mechanism = ScramMechanism::Sha256;
    let salted = || vec![7; 32];
    let start = |first| {
        let credential = scram::credential_from_salted(mechanism, scram::ITERATIONS, SALT, &salted());
        scram::Server::new(first, credential, "s")
    };
    if let Ok(first) = scram::ClientFirst::parse(first) {
        assert!(start(first).verify(last).is_err());
    }

    let client = scram::Client::new(mechanism, &text, "c".into());
    if let Ok(response) = client.respond(last, |_, _| salted()) {
        assert!(response.verify(first).is_err());
    }
    if !text.is_empty() {
        let parsed = scram::ClientFirst::parse(&client.first_message()).expect("an escaped name should parse");
        assert_eq!(parsed.user, text);
        let server = start(parsed);
        let response = client.respond(&server.challenge(), |_, _| salted()).expect("the challenge should be valid");
        assert_eq!(server.verify(&response.message).and_then(|signature| response.verify(&signature)), Ok(()));
    }

    if let Ok((user, password)) = messages::parse_plain(first) {
        assert!(text.ends_with(&format!("\0{user}\0{password}")));
    }
    if let Ok((_, bearer)) = messages::parse_bearer(first) {
        assert_eq!(messages::parse_bearer(&messages::bearer(bearer)), Ok((None, bearer)));
    }
    assert!(token::id_of(&text).is_none() || text.len() == 85);
}

fn sasl_seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "n,,n=user,r=c\nc=biws,r=cs,p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=",
        "y,a=a=2Cb,n=a=2Cb,r=c,x=y\nc=eSxhPWE9MkNiLA==,r=ccs,p=AAAA",
        "v=AAAA\nr=cs,s=c2FsdA==,i=4096",
        "ada\0ada\0password",
        "n,a=ada,\x01host=x\x01auth=Bearer a.b.c\x01\x01",
        "hw1.0123456789abcdef.0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
    ];
    seeds.map(Vec::from).into()
}

/// Fuzzes a token, a key set, or the header and claims of a token that is then signed. Checks that only a signed token
/// is accepted, and only with the configured issuer and audience before its expiry.
fn jwt(data: &[u8]) {
    const NOW_MS: u64 = 1_000;
    let provider = Provider::new(1);
    let keys = KeySet::parse(Provider::key_set(&[&provider]).as_bytes()).expect("the key set should be valid");
    let config = construct!(OAuth { issuer: Some("i".into()), audience: Some("a".into()), ..OAuth::default() });
    let verify = |token: &str, keys| Jwt::parse(token).and_then(|jwt| jwt.verify(keys, &config, NOW_MS));

    let mut input = Input::new(data);
    let choice = input.u8() % 3;
    let text = String::from_utf8_lossy(input.rest());
    match choice {
        0 => assert!(verify(&text, &keys).is_err()),
        1 => {
            let Ok(keys) = KeySet::parse(text.as_bytes()) else { return };
            for algorithm in ["RS256", "PS512", "ES256", "ES384", "EdDSA"] {
                let token = provider.sign(&format!(r#"{{"alg":"{algorithm}"}}"#), "{}");
                assert!(Jwt::parse(&token).is_ok_and(|jwt| jwt.verify(&keys, &config, NOW_MS).is_err()));
            }
        }
        _ => {
            let (header, claims) = text.split_once('\n').unwrap_or((&text, ""));
            if let Ok(verified) = verify(&provider.sign(header, claims), &keys) {
                let claims: serde_json::Value = serde_json::from_str(claims).expect("accepted claims should be JSON");
                assert!(claims["iss"] == "i" && claims["aud"].to_string().contains(r#""a""#));
                assert!(verified.expires_at_ms > NOW_MS && claims["sub"] == verified.user.as_str());
            }
        }
    }
}

fn jwt_seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "\0eyJhbGciOiJFZERTQSJ9.e30.AAAA",
        "\x01{\"keys\":[{\"kty\":\"RSA\",\"n\":\"AAEC\",\"e\":\"AQAB\",\"use\":\"sig\",\"alg\":\"RS256\"}]}",
        "\x01{\"keys\":[{\"kty\":\"EC\",\"crv\":\"P-256\",\"x\":\"AA\",\"y\":\"AA\",\"key_ops\":[\"verify\"]}]}",
        "\x02{\"alg\":\"EdDSA\",\"kid\":\"1\"}\n{\"iss\":\"i\",\"aud\":[\"a\"],\"exp\":2.5,\"nbf\":0,\"sub\":\"ada\"}",
        "\x02{\"alg\":\"none\",\"crit\":[]}\n{\"iss\":\"i\",\"aud\":\"a\",\"exp\":1e99,\"sub\":\"ada\"}",
    ];
    seeds.map(Vec::from).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_parsers_survive_every_truncation_and_deletion_in_their_seeds() {
        for target in TARGETS {
            for seed in (target.seeds)() {
                for at in 0..seed.len() {
                    (target.run)(&seed[..at]);
                    (target.run)(&[&seed[..at], &seed[at + 1..]].concat());
                }
            }
        }
    }
}
