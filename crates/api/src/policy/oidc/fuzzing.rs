//! Fuzzes the tokens and keys of issuers.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use conclave_wire::Binding;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};

use super::{Issuer, refusal::RefusalLog, token};

const NOW: f64 = 1_000.0;

/// The first byte selects whether the rest is a token, a header and claims to sign, or a key.
pub fn issued_tokens(input: &[u8]) {
    let Some((kind, rest)) = input.split_first() else { return };
    let key = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).expect("any seed is a key");
    let jwk = json!({ "kty": "OKP", "crv": "Ed25519", "kid": "k", "x": BASE64.encode(key.public_key()) });
    let trust = |jwk| Issuer::new("i", "a", Duration::from_secs(600), &[jwk]);
    let issuer = trust(jwk).expect("the key is valid");

    match kind % 3 {
        0 => {
            let refusal = token::verify(rest, [&issuer].into_iter(), NOW).err().expect("a forged token is refused");
            RefusalLog::default().record(refusal, rest, None);
        }
        1 => {
            let mut lines = rest.splitn(2, |byte| *byte == b'\n');
            let header = lines.next().unwrap_or_default();
            let claims = lines.next().unwrap_or_default();
            let signed = format!("{}.{}", BASE64.encode(header), BASE64.encode(claims));
            let token = format!("{signed}.{}", BASE64.encode(key.sign(signed.as_bytes())));
            let Ok(verified) = token::verify(token.as_bytes(), [&issuer].into_iter(), NOW) else { return };

            // The proxy relies on this to keep the watchers of different subjects apart.
            assert!(token::names_issuer(token.as_bytes()));
            assert!((NOW..=NOW + 780.0).contains(&verified.accepted_until));
            let binding = Binding::from_role(&verified.role_prefix).expect("the prefix is a role without a user");
            if let Ok(claims @ Value::Object(_)) = serde_json::from_slice(claims) {
                assert!(claims["iss"] == "i" && claims["sub"] == binding.subject && binding.user.is_empty());
                assert!(claims["aud"] == "a" || claims["aud"].as_array().is_some_and(|all| all.contains(&json!("a"))));
            }
        }
        _ => {
            let Ok(jwk) = serde_json::from_slice::<Value>(rest) else { return };
            let header = BASE64.encode(json!({ "alg": jwk.get("alg") }).to_string());
            let unsigned = format!("{header}.{}.", BASE64.encode(r#"{"iss":"i","aud":"a","sub":"s","exp":1100}"#));
            assert!(token::verify(unsigned.as_bytes(), trust(jwk).iter(), NOW).is_err());
        }
    }
}
