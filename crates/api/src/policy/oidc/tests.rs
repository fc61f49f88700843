use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::{Issuer, Oidc, Refusal, RefusalLog};

/// A key and a token for each algorithm, made by the Python package `pyjwt`. The tokens are valid from 1000 to 1600.
fn samples() -> Vec<(Value, String)> {
    let lines = include_str!("../../../../../tests/testkeys/issued.jsonl").lines();
    lines.map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn trusting(keys: &[Value]) -> Result<Oidc, String> {
    let oidc = Oidc::default();
    oidc.set_issuers(vec![Issuer::new("i", "a", Duration::from_secs(600), keys)?]);
    Ok(oidc)
}

#[test]
fn each_key_verifies_only_its_own_algorithm() {
    assert_eq!(samples().len(), 10);
    for (key, own_token) in samples() {
        let trust = trusting(&[key]).unwrap().trust();
        for (_, token) in samples() {
            let expected = (token != own_token).then_some(Refusal::BadSignature);
            assert_eq!(trust.verify(token.as_bytes(), 1_000.0).err(), expected, "{token}");
        }
    }
}

#[test]
fn clocks_may_differ_by_a_minute() {
    let (key, token) = samples().remove(0);
    let keys = [key];
    let caching = trusting(&keys).unwrap();
    for (now, expected) in
        [(939, Some(Refusal::NotYetValid)), (940, None), (1659, None), (1660, Some(Refusal::Expired))]
    {
        for oidc in [&caching, &trusting(&keys).unwrap()] {
            assert_eq!(oidc.trust().verify(token.as_bytes(), f64::from(now)).err(), expected, "at {now}");
        }
    }
}

#[test]
fn keys_for_other_purposes_are_skipped() {
    let (key, token) = samples().remove(0);
    for (field, value) in [("use", "enc"), ("alg", "HS256"), ("alg", "none"), ("kty", "oct"), ("n", "AQAB")] {
        let mut unusable = key.clone();
        unusable[field] = json!(value);
        let keys = [unusable, key.clone()];
        assert!(trusting(&keys[..1]).is_err(), "{field}: {value}");
        assert!(trusting(&keys).unwrap().trust().verify(token.as_bytes(), 1_000.0).is_ok());
    }
}

#[test]
fn a_key_may_name_eddsa_by_its_curve() {
    let (mut key, token) = samples().pop().unwrap();
    key["alg"] = json!("Ed25519");
    assert!(trusting(&[key]).unwrap().trust().verify(token.as_bytes(), 1_000.0).is_ok());
}

#[test]
fn a_key_may_have_standard_base64_and_an_empty_method() {
    let (mut key, token) = samples().remove(0);
    let modulus = key["n"].as_str().unwrap().replace('-', "+").replace('_', "/");
    assert!(modulus.contains(['+', '/']));
    key["n"] = json!(modulus);
    key["alg"] = json!("");
    assert!(trusting(&[key]).unwrap().trust().verify(token.as_bytes(), 1_000.0).is_ok());
}

#[test]
fn an_issuer_is_withdrawn_only_with_its_entry_or_its_last_key() {
    // The samples for RSA share one key.
    let (old, token) = samples().remove(0);
    let (new, _) = samples().pop().unwrap();
    let issuer = |audience, keys: &[&Value]| {
        let keys: Vec<_> = keys.iter().copied().cloned().collect();
        Issuer::new("i", audience, Duration::from_secs(600), &keys).unwrap()
    };
    let own = || issuer("a", &[&old]);
    let mut renamed = own();
    renamed.name = "other".to_owned();

    for (case, steps, is_withdrawn) in [
        ("new keys", vec![vec![issuer("a", &[&old, &new])], vec![issuer("a", &[&new])]], false),
        ("new keys at once", vec![vec![issuer("a", &[&new])]], false),
        ("a removed duplicate", vec![vec![own(), own()], vec![own()]], false),
        ("a removed other audience", vec![vec![issuer("b", &[&old]), own()], vec![own()]], false),
        ("no keys", vec![vec![issuer("a", &[])]], true),
        ("another audience", vec![vec![issuer("b", &[&old])]], true),
        ("another name", vec![vec![renamed]], true),
        ("a return with new keys", vec![vec![], vec![issuer("a", &[&new])]], true),
        ("an ignored namesake takes over", vec![vec![own(), issuer("a", &[])], vec![issuer("a", &[&new])]], true),
    ] {
        let oidc = trusting(std::slice::from_ref(&old)).unwrap();
        let verified = oidc.trust().verify(token.as_bytes(), 1_000.0).unwrap();
        steps.into_iter().for_each(|issuers| oidc.set_issuers(issuers));
        assert_eq!(verified.issuer.is_withdrawn(), is_withdrawn, "{case}");
        assert!(!is_withdrawn || oidc.withdrawals() > 0, "{case}");
    }
}

#[test]
fn a_flood_of_refusals_hides_no_other_cause() {
    let log = RefusalLog::default();
    let start = Instant::now();
    let logged = (0..100).filter(|subject| log.is_due(Refusal::BadSignature, &subject.to_string(), start));
    assert_eq!(logged.count(), 8);

    let is_due_after = |seconds| log.is_due(Refusal::NotBound, "web", start + Duration::from_secs(seconds));
    assert_eq!([0, 59, 60].map(is_due_after), [true, false, true]);
}
