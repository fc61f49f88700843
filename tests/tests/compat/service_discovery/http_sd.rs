//! Prometheus' HTTP service discovery.

use anyhow::Result;
use serde_json::{Value, json};

use super::{Member, get};

#[test]
fn targets_have_labels_and_can_be_filtered() -> Result<()> {
    let member = Member::start(&[])?;
    let body = json!({ "Name": "web", "Address": "::1", "Port": 80, "Tags": ["a", "b c"], "Meta": { "git-ref": "\"é\"" }, "Check": { "TTL": "1h" } });
    member.ports.put("agent/service/register", &body.to_string())?;
    member.register("db", "127.0.0.2")?;
    let call = |query: &str| get(member.server.client, &format!("/sd/prometheus?{query}"), &[]);
    let groups = |query| anyhow::Ok(serde_json::from_str::<Vec<Value>>(&call(query)?.1)?);
    let labels = json!({
        "__meta_conclave_service": "web",
        "__meta_conclave_id": "web",
        "__meta_conclave_node": "127.0.0.1",
        "__meta_conclave_health": "critical",
        "__meta_conclave_zone": "",
        "__meta_conclave_tags": ",a,b c,",
        "__meta_conclave_meta_git_ref": "\"é\"",
    });
    assert_eq!(groups("tag=a&tag=b+c")?, [json!({ "targets": ["[::1]:80"], "labels": labels })]);
    for (query, count) in
        [("", 2), ("passing", 1), ("passing=false", 2), ("service=db&service=db", 1), ("service=x", 0)]
    {
        assert_eq!(groups(query)?.len(), count, "{query}");
    }
    for query in ["services=web", "passing=maybe"] {
        assert_eq!(call(query)?.0, 400, "{query}");
    }
    member.wait_for_metric("conclave_http_sd_requests_total{result=\"error\"}", 2.0)
}

#[test]
fn the_endpoint_needs_its_flag() -> Result<()> {
    let member = Member::start(&["--enable-http-sd=false"])?;
    let (status, text) = get(member.server.client, "/sd/prometheus", &[])?;
    assert!(status == 404 && text.contains("--enable-http-sd"), "{status} {text}");
    Ok(())
}
