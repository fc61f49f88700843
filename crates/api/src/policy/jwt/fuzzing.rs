//! Fuzzes token verification and key parsing.

use std::time::Duration;

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD as BASE64},
};
use conclave_net::reload::Live;

use super::{
    Jwt,
    keys::{Keys, Method},
};

const PRIVATE: [&str; 3] = ["PRIVATE KEY", "EC PRIVATE KEY", "RSA PRIVATE KEY"];
const PUBLIC: [&str; 3] = ["PUBLIC KEY", "RSA PUBLIC KEY", "CERTIFICATE"];

/// The first byte selects how the rest is interpreted.
pub fn tokens(input: &[u8]) {
    let Some((&description, rest)) = input.split_first() else { return };
    let keys = Keys::new(Method::Hs256, Some(b"a secret"), None).expect("any secret is a key");
    let jwt = Jwt { keys: Live::fixed(keys), ttl: Duration::from_secs(300) };
    match usize::from(description) {
        0 => assert!(jwt.verify(rest).is_none(), "a forged signature was accepted"),
        1 => {
            // An arbitrary header and claims with a valid signature.
            let mut parts = rest.splitn(2, |byte| *byte == b'\n').map(|part| BASE64.encode(part));
            let signed = format!("{}.{}", parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
            let signature = jwt.keys.current().value.sign(signed.as_bytes()).expect("it has the secret");
            let _ = jwt.verify(format!("{signed}.{}", BASE64.encode(signature)).as_bytes());
        }
        key => {
            let method = Method::ALL[key % Method::ALL.len()];
            let pem = |label| format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", STANDARD.encode(rest));
            for label in PRIVATE {
                let Ok(keys) = Keys::new(method, Some(pem(label).as_bytes()), None) else { continue };
                assert!(keys.sign(b"it").is_none_or(|signature| keys.verify(b"it", &signature)), "{method:?}");
            }
            for label in PUBLIC {
                let keys = Keys::new(method, None, Some(pem(label).as_bytes()));
                assert!(!keys.is_ok_and(|keys| keys.verify(b"it", b"")), "{method:?}");
            }
        }
    }
}
