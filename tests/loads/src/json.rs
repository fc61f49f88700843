//! Calls of the JSON API, which etcd has too.

use anyhow::{Result, bail};
use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Value, json};

use crate::{
    Options, PREFIX,
    http::{Connection, expect},
    on_request, value,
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

    on_request(async |_| {
        let put = json!({ "key": own_key, "value": encode(value()) });
        match options.call.as_str() {
            "get" => {
                let get = json!({ "key": encode(options.random_key()) });
                expect(&http.call("POST", "/v3/kv/range", get).await?, KEY, 1)
            }
            "put" => expect(&http.call("POST", "/v3/kv/put", put).await?, "\"revision\"", 1),
            "list" => expect(&http.call("POST", "/v3/kv/range", &all_keys).await?, KEY, options.size),
            "lock" => {
                let held = post(http, "/v3/lock/lock", json!({ "name": own_key, "lease": lease })).await?;
                post(http, "/v3/lock/unlock", json!({ "key": held["key"] })).await.map(drop)
            }
            call => bail!("there is no call {call}"),
        }
    })
    .await
}
