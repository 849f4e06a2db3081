//! JSON Web Tokens (RFC 7519), with etcd's claims: `username`, `revision`, `exp`.
//!
//! Invariant: a token is valid only if it names the signing method configured on this member, so nobody can choose a
//! weaker one. It carries the auth revision at which it was signed: the client must authenticate again if its user has
//! been deleted or its password has changed since.

use std::fmt;
use std::time::Duration;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, RsaKeyPair, UnparsedPublicKey};
use aws_lc_rs::{hmac, signature::RsaEncoding, signature::VerificationAlgorithm};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use mvcc::Identity;
use serde_json::{Value, json};

use super::TokenExpiry;
use crate::clock;
use crate::errors::{self, Error};

/// Signs tokens, if it has the private key, and verifies them.
pub(super) struct Jwt {
    method: String,
    ttl: Duration,
    signer: Option<Signer>,
    /// The verification algorithm and public key; `None` for HMAC methods.
    public: Option<(&'static dyn VerificationAlgorithm, Vec<u8>)>,
}

enum Signer {
    Hmac(hmac::Key),
    Rsa(RsaKeyPair, &'static dyn RsaEncoding),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Jwt({})", self.method)
    }
}

/// The signing and verification algorithms of an asymmetric method.
type AsymmetricMethod = (Signing, &'static dyn VerificationAlgorithm);

enum Signing {
    Rsa(&'static dyn RsaEncoding),
    Ecdsa(&'static signature::EcdsaSigningAlgorithm),
    Ed25519,
}

fn hmac_algorithm(method: &str) -> Option<hmac::Algorithm> {
    Some(match method {
        "HS256" => hmac::HMAC_SHA256,
        "HS384" => hmac::HMAC_SHA384,
        "HS512" => hmac::HMAC_SHA512,
        _ => return None,
    })
}

fn asymmetric_method(method: &str) -> Option<AsymmetricMethod> {
    use signature as s;
    Some(match method {
        "RS256" => (Signing::Rsa(&s::RSA_PKCS1_SHA256), &s::RSA_PKCS1_2048_8192_SHA256),
        "RS384" => (Signing::Rsa(&s::RSA_PKCS1_SHA384), &s::RSA_PKCS1_2048_8192_SHA384),
        "RS512" => (Signing::Rsa(&s::RSA_PKCS1_SHA512), &s::RSA_PKCS1_2048_8192_SHA512),
        "PS256" => (Signing::Rsa(&s::RSA_PSS_SHA256), &s::RSA_PSS_2048_8192_SHA256),
        "PS384" => (Signing::Rsa(&s::RSA_PSS_SHA384), &s::RSA_PSS_2048_8192_SHA384),
        "PS512" => (Signing::Rsa(&s::RSA_PSS_SHA512), &s::RSA_PSS_2048_8192_SHA512),
        "ES256" => (Signing::Ecdsa(&s::ECDSA_P256_SHA256_FIXED_SIGNING), &s::ECDSA_P256_SHA256_FIXED),
        "ES384" => (Signing::Ecdsa(&s::ECDSA_P384_SHA384_FIXED_SIGNING), &s::ECDSA_P384_SHA384_FIXED),
        "ES512" => (Signing::Ecdsa(&s::ECDSA_P521_SHA512_FIXED_SIGNING), &s::ECDSA_P521_SHA512_FIXED),
        "EdDSA" => (Signing::Ed25519, &s::ED25519),
        _ => return None,
    })
}

/// Parses the private key in a PEM file; returns the signer and its public key.
fn signer(signing: &Signing, pem: &[u8]) -> Result<(Signer, Vec<u8>), String> {
    let key = tls::files::private_key(pem)?;
    let rejected = |error: aws_lc_rs::error::KeyRejected| error.to_string();
    let der = key.secret_der();
    Ok(match signing {
        Signing::Rsa(encoding) => {
            let pair = RsaKeyPair::from_der(der).or_else(|_| RsaKeyPair::from_pkcs8(der)).map_err(rejected)?;
            let public = pair.public_key().as_ref().to_vec();
            (Signer::Rsa(pair, *encoding), public)
        }
        Signing::Ecdsa(algorithm) => {
            let pair = EcdsaKeyPair::from_private_key_der(algorithm, der).map_err(rejected)?;
            let public = pair.public_key().as_ref().to_vec();
            (Signer::Ecdsa(pair), public)
        }
        Signing::Ed25519 => {
            let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).map_err(rejected)?;
            let public = pair.public_key().as_ref().to_vec();
            (Signer::Ed25519(pair), public)
        }
    })
}

impl Jwt {
    /// Creates a signer and verifier from the contents of the `private` and `public` key files.
    pub(super) fn new(
        method: &str,
        ttl: Duration,
        private: Option<Vec<u8>>,
        public: Option<Vec<u8>>,
    ) -> Result<Self, String> {
        let jwt = |signer, public| Self { method: method.to_owned(), ttl, signer, public };
        if let Some(algorithm) = hmac_algorithm(method) {
            let secret = private.filter(|secret| !secret.is_empty());
            let secret =
                secret.ok_or_else(|| format!("{method} needs priv-key=FILE, a file with the shared secret"))?;
            return Ok(jwt(Some(Signer::Hmac(hmac::Key::new(algorithm, &secret))), None));
        }
        let (signing, algorithm) = asymmetric_method(method).ok_or_else(|| {
            format!("sign-method: '{method}' is not one of HS256, RS256, PS256, ES256 (or 384, 512) and EdDSA")
        })?;
        let unreadable = "pub-key: not a PEM file with a PUBLIC KEY or a CERTIFICATE";
        let given = public.map(|pem| tls::files::public_key(&pem).ok_or(unreadable)).transpose()?;
        let Some(pem) = private else {
            let public =
                given.ok_or_else(|| format!("{method} needs priv-key=FILE, or pub-key=FILE for verification only"))?;
            return Ok(jwt(None, Some((algorithm, public))));
        };
        let (signer, own) =
            signer(&signing, &pem).map_err(|error| format!("priv-key: invalid key for {method}: {error}"))?;
        let jwt = jwt(Some(signer), Some((algorithm, given.unwrap_or(own))));
        // Check that the public key matches the private key.
        let probe = b"probe";
        let signature = jwt.signature(probe).ok_or("priv-key: the key cannot sign")?;
        if jwt.is_signed(probe, &signature) { Ok(jwt) } else { Err("pub-key does not match priv-key".to_owned()) }
    }

    fn signature(&self, message: &[u8]) -> Option<Vec<u8>> {
        let random = SystemRandom::new();
        Some(match self.signer.as_ref()? {
            Signer::Hmac(key) => hmac::sign(key, message).as_ref().to_vec(),
            Signer::Rsa(pair, encoding) => {
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(*encoding, &random, message, &mut signature).ok()?;
                signature
            }
            Signer::Ecdsa(pair) => pair.sign(&random, message).ok()?.as_ref().to_vec(),
            Signer::Ed25519(pair) => pair.sign(message).as_ref().to_vec(),
        })
    }

    fn is_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        match (&self.public, &self.signer) {
            (Some((algorithm, key)), _) => UnparsedPublicKey::new(*algorithm, key).verify(message, signature).is_ok(),
            (None, Some(Signer::Hmac(key))) => hmac::verify(key, message, signature).is_ok(),
            (None, _) => false,
        }
    }

    pub(super) fn sign(&self, identity: &Identity) -> Result<String, Error> {
        let header = json!({ "alg": self.method, "typ": "JWT" });
        let claims = json!({
            "username": identity.user, "revision": identity.revision, "exp": clock::unix_seconds() + self.ttl.as_secs(),
        });
        let message = format!("{}.{}", BASE64.encode(header.to_string()), BASE64.encode(claims.to_string()));
        let signature = self.signature(message.as_bytes()).ok_or_else(errors::verifies_only)?;
        Ok(format!("{message}.{}", BASE64.encode(signature)))
    }

    /// The token's identity and expiry, if the token is valid now.
    pub(super) fn verify(&self, token: &str) -> Option<(Identity, TokenExpiry)> {
        let (message, signature) = token.rsplit_once('.')?;
        // Anyone can send a token, so only signed text may reach the JSON parser.
        if !self.is_signed(message.as_bytes(), &BASE64.decode(signature).ok()?) {
            return None;
        }
        let (header, claims) = message.split_once('.')?;
        let read = |part: &str| serde_json::from_slice::<Value>(&BASE64.decode(part).ok()?).ok();
        if read(header)?.get("alg")?.as_str()? != self.method {
            return None;
        }
        let claims = read(claims)?;
        let now_s = clock::unix_seconds() as f64;
        let second = |name: &str| claims.get(name).map(|time| time.as_f64());
        // Without `exp` a token never expires, as in etcd; an `exp` that is not a number makes it invalid.
        let expiry_s = second("exp").unwrap_or(Some(f64::INFINITY))?;
        let is_early = second("nbf").is_some_and(|begin| begin.is_none_or(|begin| begin > now_s));
        let revision = claims.get("revision")?;
        let revision = revision.as_u64().or_else(|| revision.as_f64().map(|revision| revision as u64))?;
        let user = claims.get("username")?.as_str()?.to_owned();
        let expiry = TokenExpiry::At { unix_ms: (expiry_s * 1000.0) as u64 };
        (now_s < expiry_s && !is_early).then_some((Identity { user, revision }, expiry))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(300);

    fn identity() -> Identity {
        Identity { user: "alice".to_owned(), revision: 7 }
    }

    fn holder(jwt: &Jwt, token: &str) -> Option<Identity> {
        jwt.verify(token).map(|(identity, _)| identity)
    }

    fn pem(label: &str, der: &[u8]) -> Vec<u8> {
        let text = base64::engine::general_purpose::STANDARD.encode(der);
        format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n").into_bytes()
    }

    fn shared(method: &str, ttl: Duration) -> Jwt {
        Jwt::new(method, ttl, Some(b"a secret of all members".to_vec()), None).expect("a key")
    }

    #[test]
    fn each_method_verifies_what_it_signed_and_nothing_else() {
        use aws_lc_rs::encoding::AsDer as _;
        let rsa = RsaKeyPair::generate(aws_lc_rs::rsa::KeySize::Rsa2048).expect("a pair");
        let rsa: aws_lc_rs::encoding::Pkcs8V1Der<'_> = rsa.as_der().expect("DER");
        let ecdsa = EcdsaKeyPair::generate(&signature::ECDSA_P256_SHA256_FIXED_SIGNING).expect("a pair");
        let public: aws_lc_rs::encoding::PublicKeyX509Der<'_> = ecdsa.public_key().as_der().expect("DER");
        let ecdsa = ecdsa.to_pkcs8v1().expect("DER");
        let edward = Ed25519KeyPair::generate().expect("a pair").to_pkcs8().expect("DER");
        let with = |method: &str, der: &[u8]| Jwt::new(method, TTL, Some(pem("PRIVATE KEY", der)), None).expect(method);
        let all = [
            shared("HS256", TTL),
            shared("HS512", TTL),
            with("RS256", rsa.as_ref()),
            with("PS384", rsa.as_ref()),
            with("ES256", ecdsa.as_ref()),
            with("EdDSA", edward.as_ref()),
        ];
        for (at, jwt) in all.iter().enumerate() {
            let token = jwt.sign(&identity()).expect("signed");
            for (other_at, other) in all.iter().enumerate() {
                assert_eq!(holder(other, &token), (at == other_at).then(identity), "{jwt:?} read by {other:?}");
            }
        }
        // The public key alone can verify, but not sign.
        let reader = Jwt::new("ES256", TTL, None, Some(pem("PUBLIC KEY", public.as_ref()))).expect("a key");
        assert_eq!(holder(&reader, &all[4].sign(&identity()).expect("signed")), Some(identity()));
        assert!(reader.sign(&identity()).is_err());
        let other = EcdsaKeyPair::generate(&signature::ECDSA_P256_SHA256_FIXED_SIGNING).expect("a pair");
        let other = pem("PRIVATE KEY", other.to_pkcs8v1().expect("DER").as_ref());
        let mixed = Jwt::new("ES256", TTL, Some(other), Some(pem("PUBLIC KEY", public.as_ref())));
        assert!(mixed.is_err_and(|error| error.contains("does not match")));
    }

    #[test]
    fn a_certificate_serves_as_the_public_key_and_labels_do_not_matter() {
        let both = include_bytes!("../../../../client/tls/tests/certificates/mislabelled.pem").to_vec();
        let signer = Jwt::new("RS256", TTL, Some(both.clone()), Some(both.clone())).expect("a pair");
        let reader = Jwt::new("RS256", TTL, None, Some(both)).expect("a certificate");
        assert_eq!(holder(&reader, &signer.sign(&identity()).expect("signed")), Some(identity()));
    }

    #[test]
    fn a_token_expires_and_cannot_choose_its_method() {
        let jwt = shared("HS256", TTL);
        assert_eq!(jwt.verify(&shared("HS256", Duration::ZERO).sign(&identity()).expect("signed")), None, "expired");
        let token = jwt.sign(&identity()).expect("signed");
        let (header, rest) = token.split_once('.').expect("three parts");
        let claims = rest.split_once('.').expect("three parts").0;
        let none = BASE64.encode(r#"{"alg":"none"}"#);
        let root = BASE64.encode(r#"{"username":"root","revision":7,"exp":99999999999}"#);
        for wrong in [
            format!("{none}.{claims}."),
            format!("{none}.{rest}"),
            format!("{header}.{root}.{}", token.rsplit_once('.').expect("three parts").1),
            format!("{header}.{claims}"),
            String::new(),
        ] {
            assert_eq!(jwt.verify(&wrong), None, "{wrong}");
        }
        let with_signature = |message: String| {
            format!("{message}.{}", BASE64.encode(jwt.signature(message.as_bytes()).expect("signed")))
        };
        assert_eq!(jwt.verify(&with_signature(format!("{none}.{claims}"))), None, "signed, but names another method");
        let signed = |claims: &str| with_signature(format!("{header}.{}", BASE64.encode(claims)));
        // Claims as other programs issue them for etcd.
        let until = |unix_ms| Some((identity(), TokenExpiry::At { unix_ms }));
        assert_eq!(jwt.verify(&signed(r#"{"username":"alice","revision":7.0}"#)), until(u64::MAX));
        let expiring = signed(r#"{"username":"alice","revision":7,"exp":99999999999.5}"#);
        assert_eq!(jwt.verify(&expiring), until(99_999_999_999_500));
        for wrong in
            ["{}", r#"{"revision":7}"#, r#"{"username":"alice"}"#, r#"{"username":"a","revision":7,"exp":"x"}"#]
        {
            assert_eq!(jwt.verify(&signed(wrong)), None, "{wrong}");
        }
    }

    #[test]
    fn a_damaged_token_is_rejected_or_has_the_same_identity() {
        let jwt = shared("HS256", TTL);
        let token = jwt.sign(&identity()).expect("signed");
        fuzz::Fuzz::new("jwt", env!("CARGO_MANIFEST_DIR")).seed(token.clone()).run(|input| {
            let who = std::str::from_utf8(input).ok().and_then(|token| holder(&jwt, token));
            assert!(who.is_none_or(|who| who == identity()));
        });
        // Arbitrary claims with a valid signature.
        let header = token.split_once('.').expect("three parts").0;
        let claims = r#"{"username":"alice","revision":7,"exp":99999999999,"nbf":1.5}"#;
        fuzz::Fuzz::new("claims", env!("CARGO_MANIFEST_DIR")).seed(claims).run(|input| {
            let message = format!("{header}.{}", BASE64.encode(input));
            let signature = BASE64.encode(jwt.signature(message.as_bytes()).expect("signed"));
            drop(jwt.verify(&format!("{message}.{signature}")));
        });
    }
}
