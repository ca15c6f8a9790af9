//! Tests of valid and forged tokens for every algorithm.

use std::{fs, path::PathBuf};

use serde_json::json;
use tempfile::TempDir;

use super::{
    test_tokens::{SECRET, TestKey, base64url, hmac_of, hs256, token},
    *,
};
use crate::config::AttributeClaim;

/// The claims of a token that is valid for a long time.
const ANN: &str = r#"{"sub":"ann","exp":9999999999}"#;

/// A file with keys, and a verifier that uses it.
struct JwtTest {
    verifier: TokenVerifier,
    keys: PathBuf,
    _home: TempDir,
}

impl JwtTest {
    fn new(keys: impl AsRef<[u8]>, adjust: impl FnOnce(&mut JwtConfig)) -> Self {
        Self::try_new(keys, adjust).unwrap()
    }

    fn try_new(
        keys: impl AsRef<[u8]>,
        adjust: impl FnOnce(&mut JwtConfig),
    ) -> Result<Self, KeyFileError> {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("keys");
        fs::write(&path, keys).unwrap();
        let mut settings = JwtConfig {
            header: "Authorization".into(),
            keys: path.clone(),
            algorithms: Vec::new(),
            issuer: None,
            audience: None,
            claims: vec![AttributeClaim { attribute: "user".into(), claim: "sub".into() }],
        };
        adjust(&mut settings);
        Ok(Self { verifier: TokenVerifier::new(settings)?, keys: path, _home: home })
    }

    /// A verifier of tokens that [`SECRET`] signs.
    fn with_secret(adjust: impl FnOnce(&mut JwtConfig)) -> Self {
        Self::new(SECRET, |settings| {
            settings.algorithms = vec!["HS256".parse().unwrap()];
            adjust(settings);
        })
    }

    /// Verifies a token and formats its attributes.
    fn user(&self, token: &str) -> Result<String, TokenError> {
        let attributes = self.verifier.verify(token)?;
        Ok(attributes.into_iter().map(|(name, value)| format!("{name}={value}")).collect())
    }
}

fn jwks(keys: &[Value]) -> String {
    json!({"keys": keys}).to_string()
}

#[test]
fn verifies_every_algorithm() {
    for algorithm in
        ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA"]
    {
        let key = TestKey::new(algorithm);
        let valid = key.token("k", ANN);
        for file in [jwks(&[key.public_jwk("k")]), key.public_pem()] {
            let test = JwtTest::new(&file, |_| {});
            assert_eq!(test.user(&valid).as_deref(), Ok("user=ann"), "{algorithm} {file}");
            // Another user, with the signature of the first.
            let signature = valid.rsplit('.').next().unwrap();
            let header = valid.split('.').next().unwrap();
            let forged = format!("{header}.{}.{signature}", base64url(ANN.replace("ann", "bob")));
            assert_eq!(test.user(&forged), Err(TokenError::WrongSignature), "{algorithm}");
        }
    }
    assert_eq!(JwtTest::with_secret(|_| {}).user(&hs256(ANN)).as_deref(), Ok("user=ann"));
    let secret = json!({"kty": "oct", "k": base64url(SECRET)});
    assert_eq!(JwtTest::new(jwks(&[secret]), |_| {}).user(&hs256(ANN)).as_deref(), Ok("user=ann"));
}

#[test]
fn both_names_of_ed25519_are_one_algorithm() {
    const NAMES: [&str; 2] = ["Ed25519", "EdDSA"];
    let mut key = TestKey::new("Ed25519");
    for (in_key, in_setting) in NAMES.into_iter().flat_map(|a| NAMES.map(|b| (a, b))) {
        let mut jwk = key.public_jwk("k");
        jwk["alg"] = in_key.into();
        let config = format!("[identity.jwt]\nkeys = 'keys'\nalgorithms = ['{in_setting}']");
        let config = crate::config::NodeConfig::parse(&config, Path::new("")).unwrap();
        let algorithms = config.identity.jwt.unwrap().algorithms;
        let test = JwtTest::new(jwks(&[jwk]), |settings| settings.algorithms = algorithms);

        for in_token in NAMES {
            key.algorithm = in_token;
            assert_eq!(test.user(&key.token("k", ANN)).as_deref(), Ok("user=ann"));
            assert_eq!(test.user(&key.token("k", r#"{"exp":1}"#)), Err(TokenError::Expired));
            let forged = TestKey::new(in_token).token("k", ANN);
            assert_eq!(test.user(&forged), Err(TokenError::WrongSignature));
        }
    }
}

/// Some issuers publish their keys as certificates.
#[test]
fn accepts_certificate_and_rejects_private_key() {
    let pair = rcgen::KeyPair::generate().unwrap();
    let certificate = rcgen::CertificateParams::default().self_signed(&pair).unwrap();
    assert!(JwtTest::try_new(certificate.pem(), |_| {}).is_ok());
    let error = JwtTest::try_new(pair.serialize_pem(), |_| {}).err().unwrap().to_string();
    assert!(error.contains("has a PRIVATE KEY, expected a PUBLIC KEY"), "{error}");
}

#[test]
fn rejects_algorithm_confusion() {
    let key = TestKey::new("RS256");
    for file in [key.public_pem(), jwks(&[key.public_jwk("k")])] {
        let test = JwtTest::new(&file, |_| {});
        let unsigned = token(&json!({"alg": "none"}), ANN, |_| Vec::new());
        assert_eq!(test.user(&unsigned), Err(TokenError::Malformed));
        // Uses the public key as an HMAC secret.
        for header in [json!({"alg": "HS256"}), json!({"alg": "HS256", "kid": "k"})] {
            for secret in [file.as_bytes(), file.trim().as_bytes()] {
                let forged = token(&header, ANN, |message| hmac_of(secret, message));
                assert_eq!(test.user(&forged), Err(TokenError::UnknownKey));
            }
        }
        // An attacker's key embedded in the header.
        let own = TestKey::new("ES256");
        let header = json!({"alg": "ES256", "jwk": own.public_jwk("k")});
        assert_eq!(test.user(&token(&header, ANN, |_| vec![0; 64])), Err(TokenError::UnknownKey));
    }
    let test = JwtTest::with_secret(|_| {});
    let header = json!({"alg": "HS256", "crit": ["b64"], "b64": "no"});
    let extended = token(&header, ANN, |message| hmac_of(SECRET.as_bytes(), message));
    assert_eq!(test.user(&extended), Err(TokenError::Malformed));
    for malformed in ["", "a", "a.b.c", "..", "e30.e30.e30", "é"] {
        assert_eq!(test.user(malformed), Err(TokenError::Malformed), "{malformed}");
    }
}

#[test]
fn times_issuer_and_audience_are_checked() {
    let now = clock::unix_time().as_secs();
    let test = JwtTest::with_secret(|settings| {
        settings.issuer = Some("https://login.example".into());
        settings.audience = Some("api".into());
    });
    let user = |change: Value| {
        let mut claims =
            json!({"sub": "ann", "exp": now + 9, "iss": "https://login.example", "aud": "api"});
        for (name, value) in change.as_object().unwrap() {
            claims[name] = value.clone();
        }
        test.user(&hs256(&claims.to_string()))
    };
    for valid in [
        json!({}),
        json!({"aud": ["web", "api"]}),
        json!({"exp": now - 30}),
        json!({"exp": now as f64 + 9.5, "nbf": now + 30}),
    ] {
        assert_eq!(user(valid.clone()).as_deref(), Ok("user=ann"), "{valid}");
    }
    for (change, error) in [
        (json!({"exp": now - 90}), TokenError::Expired),
        (json!({"exp": null}), TokenError::MissingClaim),
        (json!({"exp": "tomorrow"}), TokenError::MissingClaim),
        (json!({"nbf": now + 90}), TokenError::NotYetValid),
        (json!({"nbf": "now"}), TokenError::MissingClaim),
        (json!({"iss": "https://evil.example"}), TokenError::WrongIssuer),
        (json!({"iss": null}), TokenError::MissingClaim),
        (json!({"aud": "web"}), TokenError::WrongAudience),
        (json!({"aud": null}), TokenError::MissingClaim),
    ] {
        assert_eq!(user(change.clone()), Err(error), "{change}");
    }
    // `iss` and `aud` are not checked unless configured.
    let test = JwtTest::with_secret(|_| {});
    let other = json!({"sub": "ann", "exp": now, "iss": "x", "aud": "y"}).to_string();
    assert_eq!(test.user(&hs256(&other)).as_deref(), Ok("user=ann"));
}

#[test]
fn selects_keys_by_kid_and_reloads_them() {
    let [first, second, third] = ["ES256", "ES256", "EdDSA"].map(TestKey::new);
    let old = jwks(&[first.public_jwk("1"), second.public_jwk("2")]);
    let test = JwtTest::new(old, |_| {});
    let tokens = [first.token("1", ANN), second.token("2", ANN), third.token("3", ANN)];
    let users = || tokens.each_ref().map(|token| test.user(token));
    let ann = || Ok("user=ann".to_owned());
    assert_eq!(users(), [ann(), ann(), Err(TokenError::UnknownKey)]);
    assert_eq!(test.user(&first.token("2", ANN)), Err(TokenError::WrongSignature));
    assert_eq!(test.user(&first.token("4", ANN)), Err(TokenError::UnknownKey));

    fs::write(&test.keys, "{\"keys\": [").unwrap();
    let error = test.verifier.reload().unwrap_err().to_string();
    assert!(error.contains("keys: this is not JWKS"), "{error}");
    assert_eq!(users(), [ann(), ann(), Err(TokenError::UnknownKey)]);

    // Revoke the first key while its tokens are cached.
    fs::write(&test.keys, jwks(&[second.public_jwk("2"), third.public_jwk("3")])).unwrap();
    assert_eq!(test.verifier.reload().ok(), Some(true));
    assert_eq!(users(), [Err(TokenError::UnknownKey), ann(), ann()]);
    assert_eq!(test.verifier.reload().ok(), Some(false));

    // Keys without names are tried one after the other.
    fs::write(&test.keys, first.public_pem() + &second.public_pem()).unwrap();
    assert_eq!(test.verifier.reload().ok(), Some(true));
    assert_eq!(users(), [ann(), ann(), Err(TokenError::UnknownKey)]);
    assert_eq!(test.user(&TestKey::new("ES256").token("1", ANN)), Err(TokenError::WrongSignature));
}

#[test]
fn converts_scalar_claims_to_strings() {
    let claims = [
        ("tenant", "org.id"),
        ("tier", "https://login.example/plan"),
        ("admin", "admin"),
        ("list", "roles"),
        ("object", "org"),
        ("empty", "empty"),
        ("none", "org.id.x"),
        ("user", "sub"),
    ];
    let test = JwtTest::with_secret(|settings| {
        settings.claims = claims
            .map(|(name, claim)| AttributeClaim { attribute: name.into(), claim: claim.into() })
            .into();
    });
    let token = hs256(
        r#"{"sub":"ann","exp":9999999999,"org":{"id":7},"https://login.example/plan":"premium","admin":true,
            "roles":["a"],"empty":""}"#,
    );
    let expected = [("tenant", "7"), ("tier", "premium"), ("admin", "true"), ("user", "ann")];
    let expected = expected.map(|(name, value)| (name, value.to_owned()));
    for _ in 0..2 {
        assert_eq!(test.verifier.verify(&token).unwrap(), expected, "also from the cache");
    }
}

#[test]
fn rejects_unusable_key_files() {
    let [rsa, ec] = ["RS256", "ES256"].map(TestKey::new);
    let mut weak = rsa.public_jwk("1");
    weak["n"] = base64url([0xff; 128]).into();
    let mut damaged = rsa.public_jwk("1");
    damaged["n"] = "?".into();
    let mut encrypts = rsa.public_jwk("1");
    encrypts["use"] = "enc".into();
    let many: Vec<_> = (0..33).map(|n| ec.public_jwk(&n.to_string())).collect();
    for (file, algorithm, wrong) in [
        (SECRET.into(), None, "neither JWKS nor PEM"),
        ("short".into(), Some("HS256"), "a secret of 5 bytes, at least 32"),
        (rsa.public_pem(), Some("HS256"), "no key in this file"),
        (rsa.public_pem(), Some("ES256"), "no key in this file"),
        (rsa.public_pem().replace("MII", "MIA"), None, "is corrupt"),
        (jwks(&[]), None, "no key in this file"),
        (jwks(&[encrypts, json!({"kty": "new"})]), None, "no key in this file"),
        (jwks(&[weak]), None, "an RSA key of 1024 bits"),
        (jwks(&[damaged]), None, "a value of key 1 is not base64url"),
        (jwks(&many), None, "33 keys, at most 32"),
        ("{}".into(), None, "not JWKS"),
        ("x".repeat(1 << 21), None, "more than 1048576 bytes"),
    ] {
        let algorithms = algorithm.into_iter().map(|name: &str| name.parse().unwrap()).collect();
        let result = JwtTest::try_new(&file, |settings| settings.algorithms = algorithms);
        let error = result.err().unwrap().to_string();
        assert!(error.contains("keys") && error.contains(wrong), "{error}, not {wrong}");
    }
    // Unknown key types are skipped if a usable key exists.
    let test = JwtTest::new(jwks(&[json!({"kty": "new"}), ec.public_jwk("1")]), |_| {});
    assert_eq!(test.user(&ec.token("1", ANN)).as_deref(), Ok("user=ann"));
}

#[test]
fn a_secret_loses_only_its_byte_order_mark() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for (saved, secret) in
        [(&b"\xef\xbb\xbf# a b"[..], &b"# a b"[..]), (b"\x80\xff\0", b"\x80\xff\0")]
    {
        fs::write(&file, saved).unwrap();
        assert_eq!(read(file.path()).unwrap(), secret);
    }
}
