use super::{messages::*, scram::*, *};
use base64::{Engine as _, engine::general_purpose::STANDARD};

// RFC 7677, section 3.
const CLIENT_NONCE: &str = "rOprNGfwEbeRWgbNEkqO";
const SERVER_NONCE: &str = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
const CLIENT_FIRST: &str = "n,,n=user,r=rOprNGfwEbeRWgbNEkqO";
const SERVER_FIRST: &str = "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096";
const CLIENT_FINAL: &str =
    "c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";
const SERVER_FINAL: &str = "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=";

/// Returns a server that has received the first message of the RFC's example.
fn example_server(mechanism: ScramMechanism) -> Server {
    let salt = STANDARD.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
    let credential = credential_from_salted(mechanism, 4096, &salt, &salt_password(mechanism, b"pencil", &salt, 4096));
    Server::new(ClientFirst::parse(CLIENT_FIRST.as_bytes()).unwrap(), credential, SERVER_NONCE)
}

fn respond(mechanism: ScramMechanism, password: &str, challenge: &str) -> Result<ClientFinal, Failure> {
    let client = Client::new(mechanism, "user", CLIENT_NONCE.into());
    assert_eq!(client.first_message(), CLIENT_FIRST.as_bytes());
    client.respond(challenge.as_bytes(), |salt, rounds| salt_password(mechanism, password.as_bytes(), salt, rounds))
}

#[test]
fn scram_client_and_server_reproduce_the_test_vectors() {
    // No RFC has vectors for SHA-512: these are the same inputs, computed with Python's hashlib.
    let sha512_final = "c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,\
                        p=gMGXRcevScNtxZ6/8lQYpGtnsNAc3mGcmNomv+xnoOMw+3R2xNJdMNnzMlTN8PPC6wdp6dybEmDYXYTxwnYPJQ==";
    let sha512_server = "v=ZQnYEgWQMFmmsM8aQMF0nDDCy/AgCzkwk8CmMZYcMg0vSVlKDanekLtifDSeVGT4+5ZxXnJq199RVG2rR7N7Zw==";
    for (mechanism, client_final, server_final) in
        [(ScramMechanism::Sha256, CLIENT_FINAL, SERVER_FINAL), (ScramMechanism::Sha512, sha512_final, sha512_server)]
    {
        let server = example_server(mechanism);
        assert_eq!(server.challenge(), SERVER_FIRST.as_bytes());
        assert_eq!(server.verify(client_final.as_bytes()).unwrap(), server_final.as_bytes());

        let client = respond(mechanism, "pencil", SERVER_FIRST).unwrap();
        assert_eq!(client.message, client_final.as_bytes());
        assert_eq!(client.verify(server_final.as_bytes()), Ok(()));
        assert!(client.verify(b"v=AAAA").is_err() && client.verify(b"v=").is_err());
    }
}

#[test]
fn scram_server_rejects_wrong_passwords_and_altered_messages() {
    let server = example_server(ScramMechanism::Sha256);
    let wrong = respond(ScramMechanism::Sha256, "pen", SERVER_FIRST).unwrap();
    assert_eq!(server.verify(&wrong.message), Err(Failure::WRONG_PASSWORD));

    for (from, to, failure) in [
        ("r=rOpr", "r=xrOpr", Failure("wrong nonce")),
        ("$k0", "$k1", Failure("wrong nonce")),
        ("c=biws", "c=eSws", Failure("the GS2 header was changed")),
        ("dVQ=", "dVQA", Failure::WRONG_PASSWORD),
        (",p=", ",q=", Failure::MALFORMED),
    ] {
        assert_eq!(server.verify(CLIENT_FINAL.replace(from, to).as_bytes()), Err(failure), "{to}");
    }
}

#[test]
fn scram_server_accepts_the_repeated_nonce_of_old_librdkafka() {
    let message = "c=biws,r=rOprNGfwEbeRWgbNEkqOrOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,\
                   p=1Y75+q7XaCGJj/r6vyQWwoNxSzV5ksS8xhp5Lqyriec=";
    assert!(example_server(ScramMechanism::Sha256).verify(message.as_bytes()).is_ok());
}

#[test]
fn scram_client_rejects_foreign_nonces_and_extreme_iteration_counts() {
    for (from, to) in [("r=rOpr", "r=xOpr"), (SERVER_NONCE, ""), ("i=4096", "i=1"), ("i=4096", "i=4000000000")] {
        assert!(respond(ScramMechanism::Sha256, "pencil", &SERVER_FIRST.replace(from, to)).is_err(), "{to}");
    }
}

#[test]
fn scram_first_message_has_escaped_names_and_optional_extensions() {
    let user = |message: &[u8]| ClientFirst::parse(message).map(|first| first.user);
    assert_eq!(user(&Client::new(ScramMechanism::Sha256, "a,=2C=é", "x".into()).first_message()).unwrap(), "a,=2C=é");
    assert_eq!(user(b"y,a=ada,n=ada,r=x,tokenauth=false").unwrap(), "ada");
    assert_eq!(user(b"n,a=root,n=ada,r=x"), Err(Failure::OTHER_IDENTITY));

    for invalid in ["", "n,,n=a=b,r=x", "n,,n=,r=x", "n,,n=a,r=", "n,,m=x,n=a,r=x", "p=tls-unique,,n=a,r=x"] {
        assert!(user(invalid.as_bytes()).is_err(), "{invalid}");
    }
}

#[test]
fn decoy_credential_is_stable_and_has_the_form_of_a_real_one() {
    let decoy = |key: &[u8], user| decoy_credential(ScramMechanism::Sha256, key, user);
    let real = credential_from_password(ScramMechanism::Sha256, "pencil");
    assert!(password_matches(&real, b"pencil") && !password_matches(&real, b"pen"));

    let ada = decoy(b"key", "ada");
    assert_eq!((ada.iterations, ada.salt.0.len()), (real.iterations, real.salt.0.len()));
    assert_eq!(ada.salt.0, decoy(b"key", "ada").salt.0);
    assert!(ada.salt.0 != decoy(b"key", "bob").salt.0 && ada.salt.0 != decoy(b"other", "ada").salt.0);
}

#[test]
fn plain_messages_follow_the_examples_of_rfc_4616() {
    assert_eq!(parse_plain(b"\0tim\0tanstaaftanstaaf"), Ok(("tim", "tanstaaftanstaaf")));
    assert_eq!(parse_plain(b"Ursel\0Kurt\0xipj3plmq"), Err(Failure::OTHER_IDENTITY));
    for invalid in ["", "tim\0x", "\0tim\0", "\0\0x", "\0tim\0x\0"] {
        assert_eq!(parse_plain(invalid.as_bytes()), Err(Failure::MALFORMED));
    }
}

#[test]
fn bearer_messages_have_an_optional_identity_and_extensions() {
    assert_eq!(parse_bearer(&bearer("abc")), Ok((None, "abc")));
    let message = b"n,a=user@example.com,\x01host=server.example.com\x01port=143\x01auth=bearer vF9d==\x01\x01";
    assert_eq!(parse_bearer(message), Ok((Some("user@example.com".into()), "vF9d==")));
    for invalid in ["", "\x01", "n,,\x01\x01", "n,,\x01auth=Basic x\x01\x01", "n,,\x01auth=Bearer x"] {
        assert_eq!(parse_bearer(invalid.as_bytes()), Err(Failure::MALFORMED));
    }
}

#[test]
fn token_text_names_its_id_and_matches_only_its_own_hash() {
    let (id, text) = token::generate();
    assert_eq!(token::id_of(&text), Some(id));
    assert_eq!(token::id_of(&text[..text.len() - 1]), None);
    assert!(token::matches(&text, &token::hash(&text)) && !token::matches(&token::generate().1, &token::hash(&text)));
}
