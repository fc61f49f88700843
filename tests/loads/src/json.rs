//! Calls of the JSON API, which etcd has too.

use anyhow::{Context, Result, bail};
use base64::{Engine, prelude::BASE64_STANDARD};
use http_body_util::BodyExt;
use serde_json::{Value, json};

use crate::{
    Options, PREFIX,
    http::{Connection, expect},
    key, on_request, value,
};

/// Each key in a response has this once.
const KEY: &str = "\"mod_revision\"";

fn encode(text: impl AsRef<[u8]>) -> String {
    BASE64_STANDARD.encode(text)
}

async fn post(http: &mut Connection, path: &str, body: Value) -> Result<Value> {
    Ok(serde_json::from_str(&http.call("POST", path, body).await?)?)
}

pub(crate) async fn run(options: &Options) -> Result<()> {
    let http = &mut Connection::open(options.address(0)?).await?;
    let lease = post(http, "/v3/lease/grant", json!({ "TTL": 600 })).await?["ID"].take();
    let all_keys = json!({ "key": encode(PREFIX), "range_end": encode(PREFIX.replace('/', "0")) });
    let own_key = encode(format!("json-{}", std::process::id()));

    on_request(async |turn| {
        let put = json!({ "key": own_key, "value": encode(value()) });
        match options.call.as_str() {
            "get" => {
                let get = json!({ "key": encode(options.random_key()) });
                expect(&http.call("POST", "/v3/kv/range", get).await?, KEY, 1)
            }
            "put" => expect(&http.call("POST", "/v3/kv/put", put).await?, "\"revision\"", 1),
            "txn" => {
                let is_unchanged = json!({ "key": own_key, "target": "VERSION", "version": turn - 1 });
                let txn = json!({ "compare": [is_unchanged], "success": [{ "request_put": put }] });
                expect(&http.call("POST", "/v3/kv/txn", txn).await?, "\"succeeded\":true", 1)
            }
            "list" => expect(&http.call("POST", "/v3/kv/range", &all_keys).await?, KEY, options.size),
            "catch-up" => catch_up(options, all_keys.clone()).await,
            "lease" => {
                let granted = post(http, "/v3/lease/grant", json!({ "TTL": 60 })).await?;
                post(http, "/v3/lease/revoke", json!({ "ID": granted["ID"] })).await.map(drop)
            }
            "lock" => {
                let held = post(http, "/v3/lock/lock", json!({ "name": own_key, "lease": lease })).await?;
                post(http, "/v3/lock/unlock", json!({ "key": held["key"] })).await.map(drop)
            }
            "elect" => {
                let campaign = json!({ "name": own_key, "lease": lease, "value": own_key });
                let elected = post(http, "/v3/election/campaign", campaign).await?;
                post(http, "/v3/election/resign", json!({ "leader": elected["leader"] })).await.map(drop)
            }
            call => bail!("there is no call {call}"),
        }
    })
    .await
}

/// Receives the latest version of each key from a watch.
async fn catch_up(options: &Options, mut watch: Value) -> Result<()> {
    let http = &mut Connection::open(options.address(0)?).await?;
    let mut first = post(http, "/v3/kv/range", json!({ "key": encode(key(0)) })).await?;
    watch["start_revision"] = first["kvs"][0]["mod_revision"].take();
    let mut body = http.send("POST", "/v3/watch", json!({ "create_request": watch })).await?.into_body();

    let mut unread = String::new();
    let mut events = 0;
    while events < options.size {
        let frame = body.frame().await.context("the watch has ended")??;
        let chunk = str::from_utf8(frame.data_ref().context("the watch has failed")?)?;
        let (complete, rest) = chunk.rsplit_once('\n').unwrap_or(("", chunk));
        if rest.len() < chunk.len() {
            events += (std::mem::take(&mut unread) + complete).matches(KEY).count();
        }
        unread += rest;
    }
    Ok(())
}
