//! Verifies tokens signed by PyJWT (testdata/) and by these tests.

use std::collections::BTreeSet;

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

const KEYS: &str = include_str!("testdata/keys.json");
/// The public keys of the set above, in PEM.
const PUBLIC_KEYS: &str = include_str!("testdata/public_keys.pem");
const RSA_PKCS1: &str = include_str!("testdata/rsa_pkcs1.pem");
/// Certificates of the keys above. They have an empty subject and are signed with Ed25519.
const CERTIFICATES: &str = include_str!("testdata/certificates.pem");
/// Tokens signed by PyJWT. Each line has the name of an algorithm, a space and a token.
const TOKENS: &str = include_str!("testdata/tokens.txt");
/// When the tokens were issued. They are valid for an hour.
const ISSUED_AT_S: u64 = 1_790_000_000;

#[test]
fn tokens_signed_by_pyjwt_are_verified() {
    let keys = keys();
    assert_eq!(keys.counts(), (4, 0));
    for (name, token) in tokens() {
        let claims = verify(token, &keys).unwrap_or_else(|error| panic!("{name}: {error}"));
        assert_eq!(claims.check(&rules(), ISSUED_AT_S), Ok(()), "{name}");
        assert_eq!(&*claims.authorized().principal_id, "ada");
    }
    assert_eq!(tokens().count(), 9);
}

#[test]
fn symmetric_and_unsigned_tokens_are_rejected() {
    let symmetric = include_str!("testdata/hs256_with_public_key.txt").trim();
    assert_eq!(verify(symmetric, &keys()), Err(TokenError::Algorithm));
    for algorithm in ["none", "None", "", "rs256", "ES512", "ES256K"] {
        let header = encode(&json!({ "alg": algorithm, "kid": "rsa" }));
        let token = format!("{header}.{}.", encode(&json!({})));
        assert_eq!(verify(&token, &keys()), Err(TokenError::Algorithm), "{algorithm}");
    }
}

#[test]
fn tokens_with_shared_secrets_are_verified() {
    // RFC 7515 appendix A.1.
    let token = "eyJ0eXAiOiJKV1QiLA0KICJhbGciOiJIUzI1NiJ9.eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9\
                 leGFtcGxlLmNvbS9pc19yb290Ijp0cnVlfQ.dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk";
    let secret =
        "AyM1SysPpbyDfgZld3umj1qzKObwVMkoqQ-EstJQLr_T-1qS0gZH75aKtMN3Yj0iPS4hcgUuTwjAzZr1Z9CAow";
    let secret = URL_SAFE_NO_PAD.decode(secret).unwrap();
    let keys = [&b"other"[..], &secret].map(|secret| hmac::Key::new(hmac::HMAC_SHA256, secret));
    let (index, claims) = verify_hs256(token, &keys).unwrap();
    assert_eq!((index, claims.expires_at_s()), (1, Some(1_300_819_380)));
    assert_eq!(verify_hs256(token, &keys[..1]), Err(TokenError::Signature));
    assert_eq!(verify_hs256(token, []), Err(TokenError::Signature));
    for (name, token) in tokens() {
        assert_eq!(verify_hs256(token, &keys), Err(TokenError::Algorithm), "{name}");
    }
}

#[test]
fn the_algorithm_must_match_the_key() {
    let (_, token) = tokens().next().unwrap();
    let (_, after_header) = token.split_once('.').unwrap();
    let with_header =
        |header: Value| verify(&format!("{}.{after_header}", encode(&header)), &keys());
    let rejected = with_header(json!({ "alg": "RS256", "kid": "p256" }));
    assert_eq!(rejected, Err(TokenError::KeyMismatch));
    let rejected = with_header(json!({ "alg": "RS256", "kid": "other" }));
    assert_eq!(rejected, Err(TokenError::UnknownKey));
    let rejected = with_header(json!({ "alg": "RS256", "kid": "rsa", "crit": ["b64"] }));
    assert_eq!(rejected, Err(TokenError::Critical));
    let rejected = with_header(json!({ "alg": "RS512", "kid": "rsa" }));
    assert_eq!(rejected, Err(TokenError::Signature));
    // The header is protected by the signature, too.
    assert_eq!(with_header(json!({ "alg": "RS256", "kid": "rsa" })), Err(TokenError::Signature));
    assert_eq!(with_header(json!({ "alg": "RS256" })), Err(TokenError::Signature));
}

#[test]
fn a_key_with_alg_accepts_only_that_algorithm() {
    let mut set: Value = serde_json::from_str(KEYS).unwrap();
    set["keys"][0]["alg"] = json!("RS384");
    let keys = KeySet::parse(set.to_string().as_bytes()).unwrap();
    for (name, token) in tokens().take(6) {
        let outcome = verify(token, &keys).map(|_| ());
        let is_keys_algorithm = name == "RS384";
        assert_eq!(
            outcome,
            if is_keys_algorithm { Ok(()) } else { Err(TokenError::KeyMismatch) },
            "{name}"
        );
    }
}

#[test]
fn short_rsa_keys_are_rejected() {
    let keys = KeySet::parse(include_bytes!("testdata/short_key.json")).unwrap();
    let token = include_str!("testdata/short_key_token.txt").trim();
    assert_eq!(verify(token, &keys), Err(TokenError::KeySize));
}

#[test]
fn a_short_rsa_key_is_also_rejected_beside_a_usable_one() {
    let mut set: Value = serde_json::from_str(include_str!("testdata/short_key.json")).unwrap();
    let usable: Value = serde_json::from_str(KEYS).unwrap();
    let id = set["keys"][0]["kid"].clone();
    for key in usable["keys"].as_array().unwrap() {
        let mut key = key.clone();
        key["kid"] = id.clone();
        set["keys"].as_array_mut().unwrap().push(key);
    }
    let keys = KeySet::parse(set.to_string().as_bytes()).unwrap();
    let token = include_str!("testdata/short_key_token.txt").trim();
    assert_eq!(verify(token, &keys), Err(TokenError::Signature));
}

#[test]
fn an_rsa_key_of_2047_bits_is_reported_as_too_short() {
    let keys = KeySet::of_pem(include_bytes!("testdata/rsa_2047.pem")).unwrap();
    let weakness = keys.weakness(&[]).unwrap();
    assert!(weakness.starts_with("an RSA key has 2047 bits"), "{weakness}");
}

#[test]
fn a_key_in_pem_may_have_a_compressed_point() {
    let token = include_str!("testdata/p256_token.txt").trim();
    for text in [include_str!("testdata/p256.pem"), include_str!("testdata/p256_compressed.pem")] {
        assert_eq!(verify(token, &KeySet::of_pem(text.as_bytes()).unwrap()).err(), None);
    }
}

#[test]
fn public_keys_and_certificates_in_pem_verify_every_algorithm() {
    for text in [PUBLIC_KEYS, CERTIFICATES] {
        let keys = KeySet::of_pem(text.as_bytes()).unwrap();
        assert_eq!(keys.counts(), (4, 0));
        for (name, token) in tokens() {
            assert_eq!(verify(token, &keys).err(), None, "{name}");
        }
        let symmetric = include_str!("testdata/hs256_with_public_key.txt").trim();
        assert_eq!(verify(symmetric, &keys), Err(TokenError::Algorithm));
    }

    let rsa = KeySet::of_pem(RSA_PKCS1.as_bytes()).unwrap();
    for (name, token) in tokens() {
        let expected = if name.starts_with('E') { Some(TokenError::KeyMismatch) } else { None };
        assert_eq!(verify(token, &rsa).err(), expected, "{name}");
    }
}

#[test]
fn private_keys_and_other_curves_in_pem_are_rejected() {
    // X25519, Ed448, secp256k1 and P-521.
    let mut blocks = pem::parse_many(include_str!("testdata/unsupported.pem")).unwrap();
    blocks.push(pem::Pem::new("PRIVATE KEY", Issuer::new().0.to_pkcs8v1().unwrap().as_ref()));
    for block in &blocks {
        assert_eq!(KeySet::of_pem(pem::encode(block).as_bytes()), Err(KeySetError::NotPem));
    }
    assert_eq!(KeySet::of_pem(b"no block"), Err(KeySetError::NotPem));
}

#[test]
fn jwks_may_have_padding_the_standard_alphabet_and_leading_zeros() {
    let mut set: Value = serde_json::from_str(KEYS).unwrap();
    for key in set["keys"].as_array_mut().unwrap() {
        for (name, zeros) in [("n", 1), ("e", 1), ("x", 0), ("y", 0)] {
            let Some(text) = key[name].as_str() else { continue };
            let bytes = [vec![0; zeros], URL_SAFE_NO_PAD.decode(text).unwrap()].concat();
            key[name] = json!(STANDARD.encode(bytes));
        }
    }
    assert_eq!(KeySet::parse(set.to_string().as_bytes()), Ok(keys()));
}

#[test]
fn a_jwk_with_malformed_certificates_is_still_used() {
    let mut set: Value = serde_json::from_str(KEYS).unwrap();
    for key in set["keys"].as_array_mut().unwrap() {
        key["x5c"] = json!("not a list");
    }
    assert_eq!(KeySet::parse(set.to_string().as_bytes()), Ok(keys()));
}

#[test]
fn a_secret_verifies_every_hmac_algorithm_and_no_other() {
    let keys = KeySet::of_secret(&[b's'; 32]).unwrap();
    let other_keys = KeySet::of_secret(&[b't'; 32]).unwrap();
    assert_ne!(keys, other_keys);
    for (name, hash) in
        [("HS256", hmac::HMAC_SHA256), ("HS384", hmac::HMAC_SHA384), ("HS512", hmac::HMAC_SHA512)]
    {
        let signed = format!("{}.{}", encode(&json!({ "alg": name })), encode(&claims()));
        let signature = hmac::sign(&hmac::Key::new(hash, &[b's'; 32]), signed.as_bytes());
        let token = format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature));
        assert_eq!(verify(&token, &keys).err(), None, "{name}");
        assert_eq!(verify(&token, &other_keys), Err(TokenError::Signature), "{name}");
        assert_eq!(verify(&format!("{token}="), &keys), Err(TokenError::Malformed), "{name}");
    }
    for (name, token) in tokens() {
        assert_eq!(verify(token, &keys), Err(TokenError::KeyMismatch), "{name}");
    }
    assert_eq!(keys.weakness(&[Algorithm::HS256]), None);
    assert!(keys.weakness(&[Algorithm::HS384]).unwrap().contains("HS384 needs 48"));
}

#[test]
fn a_public_key_is_no_secret_and_a_jwk_set_has_no_secrets() {
    let blocks = pem::parse_many([PUBLIC_KEYS, CERTIFICATES, RSA_PKCS1].concat()).unwrap();
    for block in &blocks {
        for text in [pem::encode(block), STANDARD.encode(block.contents())] {
            assert_eq!(KeySet::of_secret(text.as_bytes()), Err(KeySetError::NotASecret), "{text}");
        }
    }
    // These bytes are as many as those of a key for Ed25519.
    assert!(KeySet::of_secret(STANDARD.encode([7; 32]).as_bytes()).is_ok());

    let set = json!({ "keys": [{ "kty": "oct", "k": URL_SAFE_NO_PAD.encode([7; 32]) }] });
    assert_eq!(KeySet::parse(set.to_string().as_bytes()).unwrap().counts(), (0, 1));
}

#[test]
fn unsupported_keys_are_skipped() {
    let key: Value = serde_json::from_str::<Value>(KEYS).unwrap()["keys"][1].clone();
    let counts_with = |name: &str, value: Value| {
        let mut changed = key.clone();
        changed[name] = value;
        let set = json!({ "keys": [changed, key] });
        KeySet::parse(set.to_string().as_bytes()).unwrap().counts()
    };
    assert_eq!(counts_with("kid", json!("another")), (2, 0));
    for (name, value) in [
        ("use", json!("enc")),
        ("key_ops", json!(["sign"])),
        ("alg", json!("ECDH-ES")),
        ("alg", json!("ES384")),
        ("crv", json!("secp256k1")),
        ("kty", json!("oct")),
        ("kty", Value::Null),
        ("x", json!("AA")),
        ("x", Value::Null),
        ("y", json!("not base64!")),
    ] {
        assert_eq!(counts_with(name, value.clone()), (1, 1), "{name} {value}");
    }
    for bad in ["", "[]", "{}", r#"{"keys":{}}"#] {
        assert_eq!(KeySet::parse(bad.as_bytes()), Err(KeySetError::NotAKeySet), "{bad}");
    }
    let many = json!({ "keys": vec![0; KEYS_MAX + 1] }).to_string();
    assert_eq!(KeySet::parse(many.as_bytes()), Err(KeySetError::TooMany));
    let long = vec![b' '; KEY_SET_BYTES_MAX + 1];
    assert_eq!(KeySet::parse(&long), Err(KeySetError::TooLong));
}

#[test]
fn without_a_key_id_exactly_one_key_must_match() {
    let issuer = Issuer::new();
    let header = json!({ "alg": "EdDSA" });
    let token = issuer.sign(&header, &claims());
    assert!(verify(&token, &issuer.keys(&["a"])).is_ok());
    assert!(verify(&token, &issuer.keys(&["a", "b"])).is_ok());
    assert_eq!(verify(&token, &KeySet::default()), Err(TokenError::UnknownKey));
}

#[test]
fn claims_are_checked_against_the_rules() {
    use ClaimsError::*;
    let now = ISSUED_AT_S;
    for (name, value, outcome) in [
        (
            "iss",
            json!("https://other.example"),
            Err(Issuer(Mismatch::new(&["https://other.example"], &["https://id.example"]))),
        ),
        ("iss", Value::Null, Err(Missing("iss"))),
        ("aud", json!(["other", "chat"]), Ok(())),
        ("aud", json!("other"), Err(Audience(Mismatch::new(&["other"], &["chat"])))),
        ("aud", json!([]), Err(Audience(Mismatch::new(&[""; 0], &["chat"])))),
        ("aud", Value::Null, Err(Missing("aud"))),
        ("exp", Value::Null, Err(NoExpiry)),
        ("exp", json!(now - 59), Ok(())),
        ("exp", json!(now - 60), Err(Expired)),
        ("exp", json!(1.0), Err(Expired)),
        ("exp", json!(253_402_300_799_u64), Ok(())), // The end of the year 9999.
        ("exp", json!((now + 3600) * 1000), Err(ExpiryInMilliseconds)),
        ("exp", json!((now - 3600) * 1000), Err(ExpiryInMilliseconds)),
        ("exp", json!(u64::MAX), Err(ExpiryInMilliseconds)),
        ("nbf", json!(now + 60), Ok(())),
        ("nbf", json!(now + 61), Err(NotYetValid)),
        ("iat", json!(now + 60), Ok(())),
        ("iat", json!(now + 61), Err(IssuedInTheFuture)),
        ("scope", json!("read connect"), Ok(())),
        ("scope", json!("connection"), Err(Scope)),
        ("scope", Value::Null, Err(Scope)),
    ] {
        let mut claims = claims();
        claims["scope"] = json!("connect");
        match value {
            Value::Null => claims.as_object_mut().unwrap().remove(name),
            value => claims.as_object_mut().unwrap().insert(name.to_owned(), value),
        };
        let rules = ClaimRules { scopes: vec!["connect".into(), "admin".into()], ..rules() };
        assert_eq!(check(&claims, &rules), outcome, "{claims}");
    }
}

#[test]
fn client_id_and_scp_replace_missing_aud_and_scope() {
    let mut claims = claims();
    let members = claims.as_object_mut().unwrap();
    members.remove("aud");
    members.insert("client_id".to_owned(), json!("chat"));
    members.insert("scp".to_owned(), json!(["connect"]));
    let rules = ClaimRules { scopes: vec!["connect".into()], ..rules() };
    assert_eq!(check(&claims, &rules), Ok(()));
    claims["aud"] = json!("other");
    let wrong = |expected: &[&str]| Err(ClaimsError::Audience(Mismatch::new(&["other"], expected)));
    assert_eq!(check(&claims, &rules), wrong(&["chat"]), "the audience is checked first");
    let nobody = ClaimRules { audiences: Vec::new(), ..rules };
    assert_eq!(check(&claims, &nobody), wrong(&[]));
}

#[test]
fn a_null_scope_is_no_scope() {
    for name in ["scope", "scp"] {
        let mut claims = claims();
        claims[name] = Value::Null;
        assert_eq!(check(&claims, &rules()), Ok(()));
        let rules = ClaimRules { scopes: vec!["null".into()], ..rules() };
        assert_eq!(check(&claims, &rules), Err(ClaimsError::Scope));
    }
}

#[test]
fn claims_of_the_wrong_type_are_rejected() {
    let issuer = Issuer::new();
    for (name, value) in [
        ("iss", json!(1)),
        ("sub", json!([])),
        ("aud", json!([1])),
        ("aud", json!({})),
        ("exp", json!("1790003600")),
        ("exp", json!(-1)),
        ("nbf", json!(1e300)),
        ("iat", json!(null)),
        ("scope", json!(7)),
    ] {
        let mut claims = claims();
        claims[name] = value;
        let token = issuer.sign(&json!({ "alg": "EdDSA" }), &claims);
        assert_eq!(verify(&token, &issuer.keys(&["a"])), Err(TokenError::Claim(name)));
    }
}

#[test]
fn claims_become_authorizer_context() {
    let mut claims = claims();
    claims["admin"] = json!(true);
    claims["groups"] = json!(["a"]);
    let issuer = Issuer::new();
    let token = issuer.sign(&json!({ "alg": "EdDSA" }), &claims);
    let claims = verify(&token, &issuer.keys(&["a"])).unwrap();
    assert_eq!(claims.expires_at_s(), Some(ISSUED_AT_S + 3600));
    let authorized = claims.authorized();
    assert_eq!(&*authorized.principal_id, "ada");
    let context: BTreeSet<_> =
        authorized.context.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let expected = [
        "admin=true",
        "aud=chat",
        "exp=1790003600",
        r#"groups=["a"]"#,
        "iat=1790000000",
        "iss=https://id.example",
        "sub=ada",
    ];
    assert_eq!(context, expected.map(str::to_owned).into());
}

#[test]
fn malformed_and_long_tokens_are_rejected() {
    for token in ["", ".", "..", "a.b", "a.b.c.d", "e30.e30.e30", "e30=.e30.e30", "W10.e30."] {
        assert_eq!(verify(token, &keys()), Err(TokenError::Malformed), "{token}");
    }
    let long = "a".repeat(TOKEN_BYTES_MAX + 1);
    assert_eq!(verify(&long, &keys()), Err(TokenError::TooLong));
}

proptest! {
    #[test]
    fn changing_any_byte_invalidates_a_token(
        which in 0..9usize,
        at: prop::sample::Index,
        byte in 32..127u8,
    ) {
        let (_, token) = tokens().nth(which).unwrap();
        let mut changed = token.as_bytes().to_vec();
        let at = at.index(changed.len());
        changed[at] = byte;
        let changed = String::from_utf8(changed).unwrap();
        prop_assert_eq!(verify(&changed, &keys()).is_ok(), changed == token);
    }

    #[test]
    fn signed_tokens_are_verified(seed: [u8; 32], subject in "\\PC{0,20}") {
        let issuer = Issuer(Ed25519KeyPair::from_seed_unchecked(&seed).unwrap());
        let mut claims = claims();
        claims["sub"] = json!(subject);
        let token = issuer.sign(&json!({ "alg": "EdDSA", "kid": "a" }), &claims);
        let verified = verify(&token, &issuer.keys(&["b", "a"])).unwrap();
        let user = if subject.trim().is_empty() { "" } else { &*subject };
        prop_assert_eq!(&*verified.authorized().principal_id, user);
    }

    #[test]
    fn parsing_tokens_and_key_sets_never_panics(text in "\\PC{0,40}", header in "\\PC{0,40}", bytes: Vec<u8>) {
        prop_assert!(verify(&text, &keys()).is_err());
        let header = URL_SAFE_NO_PAD.encode(header);
        let token = format!("{header}.e30.{}", URL_SAFE_NO_PAD.encode(&bytes));
        prop_assert!(verify(&token, &keys()).is_err());
        let _ = KeySet::parse(&bytes);
    }
}

/// Signs tokens for the tests. It uses Ed25519, whose signatures need no randomness.
struct Issuer(Ed25519KeyPair);

impl Issuer {
    fn new() -> Issuer {
        Issuer(Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap())
    }

    /// Returns a key set that lists the issuer's key under each of these IDs.
    fn keys(&self, ids: &[&str]) -> KeySet {
        let x = URL_SAFE_NO_PAD.encode(self.0.public_key());
        let key = |id: &&str| json!({ "kty": "OKP", "crv": "Ed25519", "x": x, "kid": id });
        let keys: Vec<_> = ids.iter().map(key).collect();
        KeySet::parse(json!({ "keys": keys }).to_string().as_bytes()).unwrap()
    }

    fn sign(&self, header: &Value, claims: &Value) -> String {
        let signed = format!("{}.{}", encode(header), encode(claims));
        let signature = URL_SAFE_NO_PAD.encode(self.0.sign(signed.as_bytes()));
        format!("{signed}.{signature}")
    }
}

/// Encodes a token's header or payload.
fn encode(value: &Value) -> String {
    URL_SAFE_NO_PAD.encode(value.to_string())
}

fn keys() -> KeySet {
    KeySet::parse(KEYS.as_bytes()).unwrap()
}

/// Returns the algorithm and the token of each line of [`TOKENS`].
fn tokens() -> impl Iterator<Item = (&'static str, &'static str)> {
    TOKENS.lines().map(|line| line.split_once(' ').unwrap())
}

/// Returns claims that satisfy [`rules`].
fn claims() -> Value {
    json!({
        "iss": "https://id.example",
        "sub": "ada",
        "aud": "chat",
        "exp": ISSUED_AT_S + 3600,
        "iat": ISSUED_AT_S,
    })
}

fn rules() -> ClaimRules {
    ClaimRules {
        issuer: "https://id.example".into(),
        audiences: vec!["chat".into()],
        scopes: Vec::new(),
        leeway_s: 60,
        ..ClaimRules::default()
    }
}

/// Signs and verifies a token with these claims, and checks it against `rules`.
fn check(claims: &Value, rules: &ClaimRules) -> Result<(), ClaimsError> {
    let issuer = Issuer::new();
    let token = issuer.sign(&json!({ "alg": "EdDSA" }), claims);
    verify(&token, &issuer.keys(&["a"])).unwrap().check(rules, ISSUED_AT_S)
}
