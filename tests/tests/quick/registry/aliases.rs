//! Alias checks.

use anyhow::Result;
use conclave_client::registry::Health::{Critical, Passing, Warning};

use super::{REGISTER, access::enable_auth, start_with_consul, wait_for_health};

#[tokio::test]
async fn an_alias_check_follows_a_target_that_its_author_may_read() -> Result<()> {
    let (cluster, client, ports) = start_with_consul(1, &["--bcrypt-cost=4"]).await?;
    let consul = ports[0];
    let of_instance = r#"{"Name":"web","ID":"a","Check":{"AliasService":"db-1","Status":"passing"}}"#;
    let of_node = r#"{"Name":"web","ID":"b","Check":{"AliasNode":"EXT","Status":"passing"}}"#;
    consul.put(REGISTER, of_instance)?;
    consul.put(REGISTER, of_node)?;
    consul.put(REGISTER, r#"{"Name":"web","ID":"c","Check":{"AliasService":"c"}}"#)?;
    wait_for_health(&client, &[Critical, Critical, Passing]).await?;

    consul.put(REGISTER, r#"{"Name":"db","ID":"db-1","Check":{"TTL":"1h","Status":"passing"}}"#)?;
    consul
        .put("catalog/register", r#"{"Node":"ext","Address":"127.0.1.1","Check":{"Name":"up","Status":"warning"}}"#)?;
    wait_for_health(&client, &[Passing, Warning, Passing]).await?;

    let root = enable_auth(&cluster, &client, &["web/", "db/"]).await?;
    let as_app = format!("{REGISTER}?token=app:secret");
    consul.put(&as_app, of_instance)?;
    consul.put(&format!("{REGISTER}?token=root:secret"), r#"{"Name":"hidden","ID":"db-1"}"#)?;
    wait_for_health(&root, &[Critical, Warning, Passing]).await?;
    for body in [of_instance, of_node] {
        assert_eq!(consul.call("PUT", &as_app, body)?.status, 403);
    }
    Ok(())
}
