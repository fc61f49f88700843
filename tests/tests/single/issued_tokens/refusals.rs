//! The tokens that a real API server does not issue, and the rules for bindings.

use std::fs;

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    etcdctl::Bare,
    issuer::{AUDIENCE, Issuer, unix_seconds},
};
use serde_json::{Value, json};

use super::{HOUR, SUBJECT, as_root, assert_accepted, assert_refused, is_accepted_at, start, unbind};

#[tokio::test]
async fn a_token_needs_our_audience_a_limited_life_and_a_limited_size() -> Result<()> {
    let issuer = Issuer::new();
    let cluster = start(issuer.url(), &[&format!("{},max-lifetime=2h", issuer.flag())])?;
    let now = unix_seconds();
    let with_claim = |name: &str, value: Value| {
        let mut claims = json!({ "iss": issuer.url(), "sub": SUBJECT, "aud": AUDIENCE, "exp": now + 3_600.0 });
        claims[name] = value;
        claims.as_object_mut().expect("an object").retain(|_, value| !value.is_null());
        issuer.sign(&claims)
    };

    assert_accepted(&cluster, &with_claim("nbf", json!(now + 59.0))).await?;
    assert_accepted(&cluster, &with_claim("padding", json!("x".repeat(5_500)))).await?;
    for (name, value, cause) in [
        ("aud", Value::Null, "lacks this cluster's audience"),
        ("aud", json!([]), "lacks this cluster's audience"),
        ("aud", json!(format!("{AUDIENCE}-2")), "lacks this cluster's audience"),
        ("exp", json!(now - 61.0), "has expired"),
        ("exp", Value::Null, "has no expiry"),
        ("exp", json!("tomorrow"), "is malformed"),
        ("exp", json!(now + 10_000.0), "longer than max-lifetime"),
        ("iat", json!(now - 10_000.0), "longer than max-lifetime"),
        ("nbf", json!(now + 600.0), "not valid yet"),
        ("iat", json!(now + 600.0), "not valid yet"),
        ("sub", Value::Null, "has no subject"),
        ("sub", json!(SUBJECT.to_uppercase()), "not bound"),
        ("sub", json!(format!("{SUBJECT}#web")), "not bound"),
        ("iss", json!(format!("{}/", issuer.url())), "issuer is not trusted"),
        ("padding", json!("x".repeat(6_200)), "larger than 8 KiB"),
    ] {
        assert_refused(&cluster, &with_claim(name, value), cause).await?;
    }
    ensure!(cluster.server(0)?.log().matches("lacks this cluster's audience").count() == 1, "repeats are not logged");

    let login = format!("--user=web:{}", with_claim("aud", Value::Null));
    let outcome = Bare::conclavectl(cluster.members[0].client)?.succeed([&login, "get", "web/key"], "");
    ensure!(outcome.is_err_and(|error| error.to_string().contains("invalid user ID or password")));
    Ok(())
}

#[tokio::test]
async fn a_key_counts_only_if_it_is_meant_for_signatures() -> Result<()> {
    let mut issuer = Issuer::new();
    let purposes = [
        ("use", json!("jwt-svid"), true),
        ("key_ops", json!(["verify"]), true),
        ("key_ops", json!(["encrypt"]), false),
    ];
    let mut keys = Vec::new();
    let mut tokens = Vec::new();
    for (field, value, is_trusted) in purposes {
        issuer.rotate();
        issuer.withdraw_old_keys();
        let mut key = issuer.key_set()["keys"][0].clone();
        key[field] = value;
        keys.push(key);
        tokens.push((issuer.token(SUBJECT, HOUR), is_trusted));
    }
    fs::write(issuer.keys_file(), json!({ "keys": keys }).to_string())?;

    let cluster = start(issuer.url(), &[&issuer.flag()])?;
    for (token, is_trusted) in tokens {
        assert_eq!(is_accepted_at(cluster.members[0].client, &token).await?, is_trusted);
    }
    Ok(())
}

#[tokio::test]
async fn a_key_without_an_id_is_found_among_several() -> Result<()> {
    let mut issuer = Issuer::new();
    for _ in 0..7 {
        issuer.rotate();
    }
    let mut set = issuer.key_set();
    for key in set["keys"].as_array_mut().context("a list of keys")? {
        key["kid"] = Value::Null;
    }
    fs::write(issuer.keys_file(), set.to_string())?;

    let cluster = start(issuer.url(), &[&issuer.flag()])?;
    assert_accepted(&cluster, &issuer.token(SUBJECT, HOUR)).await
}

#[tokio::test]
async fn one_issuer_cannot_speak_for_another() -> Result<()> {
    let first = Issuer::new();
    let second = Issuer::at("https://second.invalid");
    let cluster = start(first.url(), &[&first.flag(), &second.flag()])?;
    let claims = |url| json!({ "iss": url, "sub": SUBJECT, "aud": AUDIENCE, "exp": unix_seconds() + 600.0 });

    assert_accepted(&cluster, &first.sign(&claims(first.url()))).await?;
    assert_refused(&cluster, &second.sign(&claims(second.url())), "not bound").await?;
    as_root(&cluster, &format!("user bind web --issuer={} --subject={SUBJECT}", second.url()))?;
    assert_accepted(&cluster, &second.sign(&claims(second.url()))).await?;
    assert_refused(&cluster, &first.sign(&claims(second.url())), "not among the issuer's keys").await?;
    assert_refused(&cluster, &first.sign(&claims("https://third.invalid")), "issuer is not trusted").await
}

#[tokio::test]
async fn a_subject_has_one_user_who_is_not_root() -> Result<()> {
    let issuer = Issuer::new();
    let cluster = start(issuer.url(), &[&issuer.flag()])?;
    let token = issuer.token(SUBJECT, HOUR);
    let bind = |user| as_root(&cluster, &format!("user bind {user} --issuer={} --subject={SUBJECT}", issuer.url()));

    as_root(&cluster, "user add other --no-password")?;
    bind("web")?;
    for (user, reason) in [("other", "already bound"), ("root", "has the role root"), ("nobody", "there is no user")] {
        let error = bind(user).err().context("the subject was bound")?;
        ensure!(error.to_string().contains(reason), "{error}");
    }

    assert_accepted(&cluster, &token).await?;
    as_root(&cluster, "user grant-role web root")?;
    assert_refused(&cluster, &token, "has the role root").await?;
    as_root(&cluster, "user revoke-role web root")?;

    // Two concurrent commands could do this.
    let rival = issuer.role(SUBJECT, "other");
    as_root(&cluster, &format!("role add {rival}"))?;
    as_root(&cluster, &format!("user grant-role other {rival}"))?;
    assert_refused(&cluster, &token, "bound to several users").await?;
    as_root(&cluster, "user delete other")?;
    assert_accepted(&cluster, &token).await?;

    let expected = json!([{ "user": "web", "issuer": issuer.url(), "subject": SUBJECT }]);
    for line in ["user bindings -w json", "user bindings web -w json"] {
        assert_eq!(serde_json::from_str::<Value>(&as_root(&cluster, line)?)?, expected);
    }
    unbind(&cluster, issuer.url())?;
    ensure!(unbind(&cluster, issuer.url()).is_err_and(|error| error.to_string().contains("has no binding")));
    Ok(())
}

#[test]
fn a_line_end_after_a_token_and_a_byte_order_mark_in_its_file_are_ignored() -> Result<()> {
    let issuer = Issuer::new();
    let cluster = start(issuer.url(), &[&issuer.flag()])?;
    let token = issuer.token(SUBJECT, HOUR);
    let file = cluster.dir().join("token");
    let ctl = Bare::conclavectl(cluster.members[0].client)?;

    for content in [format!("{token}\n"), format!("{token}\r\n")] {
        fs::write(&file, format!("\u{feff}{content}"))?;
        for login in [format!("--user=web:{content}"), format!("--token-file={}", file.display())] {
            ctl.succeed([&login, "put", "web/key", "value"], "")?;
        }
    }
    Ok(())
}
