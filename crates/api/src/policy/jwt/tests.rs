use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use conclave_net::reload::Live;

use super::{
    Jwt,
    keys::{Keys, Method},
};

macro_rules! key {
    ($name:literal) => {
        include_bytes!(concat!("../../../../../tests/testkeys/", $name)).as_slice()
    };
}

/// Private and public key for a method.
fn files(method: Method) -> (&'static [u8], Option<&'static [u8]>) {
    match method {
        Method::Hs256 | Method::Hs384 | Method::Hs512 => (b"a secret", None),
        Method::Rs256 | Method::Rs384 | Method::Rs512 | Method::Ps256 | Method::Ps384 | Method::Ps512 => {
            (key!("rsa.pem"), Some(key!("rsa.pub.pem")))
        }
        Method::Es256 => (key!("ec256.pem"), Some(key!("ec256.pub.pem"))),
        Method::Es384 => (key!("ec384.pem"), Some(key!("ec384.pub.pem"))),
        Method::Es512 => (key!("ec521.pem"), Some(key!("ec521.pub.pem"))),
        Method::EdDsa => (key!("ed.pem"), Some(key!("ed.pub.pem"))),
    }
}

fn jwt(method: Method, private: Option<&[u8]>, public: Option<&[u8]>) -> Jwt {
    Jwt { keys: Live::fixed(Keys::new(method, private, public).unwrap()), ttl: Duration::from_secs(300) }
}

fn signer(method: Method) -> Jwt {
    let (private, public) = files(method);
    jwt(method, Some(private), public)
}

/// Signs an arbitrary header and claims.
fn forge(jwt: &Jwt, header: &str, claims: &str) -> String {
    let signed = format!("{}.{}", BASE64.encode(header), BASE64.encode(claims));
    format!("{signed}.{}", BASE64.encode(jwt.keys.current().value.sign(signed.as_bytes()).unwrap()))
}

#[test]
fn each_algorithm_accepts_only_its_own_tokens() {
    let tokens: Vec<_> = Method::ALL.iter().map(|method| signer(*method).sign("alice", 7).unwrap()).collect();
    for method in Method::ALL {
        let whole = signer(method);
        let (_, public) = files(method);
        // A public key alone verifies tokens but cannot sign them.
        let reader = public.map(|public| jwt(method, None, Some(public)));
        for (other, token) in Method::ALL.iter().zip(&tokens) {
            for reader in [Some(&whole), reader.as_ref()].into_iter().flatten() {
                let found = reader.verify(token.as_bytes()).map(|caller| (caller.user, caller.auth_revision));
                let expected = (*other == method).then(|| ("alice".to_owned(), 7));
                assert_eq!(found, expected, "{method:?} reads {other:?}");
            }
        }
        assert!(reader.is_none_or(|reader| reader.sign("alice", 7).is_none()));
    }
}

#[test]
fn a_token_cannot_choose_its_algorithm() {
    let rsa = signer(Method::Rs256);
    let claims = r#"{"username":"root","revision":1}"#;
    assert!(rsa.verify(forge(&rsa, r#"{"alg":"RS256"}"#, claims).as_bytes()).is_some());
    for header in
        [r#"{"alg":"none"}"#, r#"{"alg":"HS256"}"#, r#"{"alg":"rs256"}"#, "{}", r#"{"alg":"RS256","crit":["x"]}"#]
    {
        assert!(rsa.verify(forge(&rsa, header, claims).as_bytes()).is_none(), "{header}");
    }
    // Algorithm confusion: use the public key as an HMAC secret.
    let confused = jwt(Method::Hs256, Some(key!("rsa.pub.pem")), None);
    for alg in ["RS256", "HS256"] {
        let token = forge(&confused, &format!("{{\"alg\":\"{alg}\"}}"), claims);
        assert!(rsa.verify(token.as_bytes()).is_none(), "{alg}");
    }
    let unsigned = format!("{}.{}.", BASE64.encode(r#"{"alg":"none"}"#), BASE64.encode(claims));
    assert!(rsa.verify(unsigned.as_bytes()).is_none());
}

#[test]
fn altered_or_expired_tokens_are_rejected() {
    let jwt = signer(Method::Es256);
    let token = jwt.sign("alice", 7).unwrap();
    for index in 0..token.len() {
        let mut bytes = token.clone().into_bytes();
        bytes[index] = if bytes[index] == b'A' { b'B' } else { b'A' };
        // The last character of a part has unused bits, which a strict decoder requires to be zero.
        assert!(jwt.verify(&bytes).is_none(), "letter {index}");
    }
    let with = |claims: &str| jwt.verify(forge(&jwt, r#"{"alg":"ES256"}"#, claims).as_bytes()).is_some();
    assert!(with(r#"{"username":"a","revision":1,"exp":99999999999}"#));
    assert!(!with(r#"{"username":"a","revision":1,"exp":1}"#), "it ended");
    assert!(!with(r#"{"username":"a","revision":1,"nbf":99999999999}"#), "it has not begun");
    assert!(!with(r#"{"revision":1}"#) && !with(r#"{"username":"a"}"#) && !with(r#"{"username":1,"revision":1}"#));
    assert!(!with("") && !with("[]"));
}

#[test]
fn keys_load_from_all_supported_formats() {
    let token = signer(Method::Rs256).sign("a", 1).unwrap();
    assert!(jwt(Method::Rs256, None, Some(key!("rsa.cert.pem"))).verify(token.as_bytes()).is_some());
    let token = jwt(Method::Rs256, Some(key!("rsa.pkcs8.pem")), None).sign("a", 1).unwrap();
    assert!(signer(Method::Rs256).verify(token.as_bytes()).is_some());
    let token = jwt(Method::Es256, Some(key!("ec256.pkcs8.pem")), None).sign("a", 1).unwrap();
    assert!(signer(Method::Es256).verify(token.as_bytes()).is_some());
    let rejected = |method, private, public| Keys::new(method, private, public).err().unwrap().to_string();
    assert_eq!(rejected(Method::Es256, None, None), "auth: missing key data");
    assert_eq!(rejected(Method::Hs256, None, Some(key!("rsa.pub.pem"))), "auth: missing key data");
    let unauthenticated = rejected(Method::Es256, Some(key!("ec256.pem")), Some(key!("ec384.pub.pem")));
    assert_eq!(unauthenticated, "auth: public and private keys don't match");
    for (method, file) in [
        (Method::Es384, key!("ec256.pem")),
        (Method::Es512, key!("ec256.pem")),
        (Method::Rs256, key!("ec256.pem")),
        (Method::EdDsa, key!("rsa.pem")),
        (Method::Rs256, b"no PEM".as_slice()),
        (Method::Es256, b"-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----".as_slice()),
    ] {
        assert!(rejected(method, Some(file), None).contains("private key"), "{method:?}");
    }
}
