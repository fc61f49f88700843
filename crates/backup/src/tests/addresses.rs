//! The URLs at which buckets are reached. No test here sends a request.

use std::time::Duration;

use object_store::{
    ClientOptions,
    aws::{AmazonS3Builder, AmazonS3ConfigKey},
    signer::Signer,
};

use crate::{http_client::Connector, s3, variables::Variables};

const VIRTUAL_HOSTED: (&str, &str) = ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true");

fn builder(endpoint_flag: Option<&str>, more: &[(&str, &str)]) -> AmazonS3Builder {
    let keys = [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret")];
    let variables = Variables::new("AWS_", keys.iter().chain(more).map(|(name, value)| (name.into(), value.into())));
    s3::builder("b", endpoint_flag, &variables).unwrap()
}

/// Returns the URL of the object `x` in the bucket `b`.
async fn url(endpoint_flag: Option<&str>, variables: &[(&str, &str)]) -> String {
    let connector = Connector::new("AWS_", &ClientOptions::new().with_no_system_certificates(true), "").unwrap();
    let store = builder(endpoint_flag, variables).with_http_connector(connector).build().unwrap();
    let mut url = store.signed_url(reqwest::Method::GET, &"x".into(), Duration::from_secs(1)).await.unwrap();
    url.set_query(None);
    url.into()
}

#[tokio::test]
async fn each_region_is_reached_in_its_own_domain() {
    for (region, domain) in [
        ("eu-west-1", "amazonaws.com"),
        ("us-gov-west-1", "amazonaws.com"),
        ("cn-north-1", "amazonaws.com.cn"),
        ("eusc-de-east-1", "amazonaws.eu"),
    ] {
        for name in ["AWS_REGION", "AWS_DEFAULT_REGION"] {
            assert_eq!(url(None, &[(name, region)]).await, format!("https://s3.{region}.{domain}/b/x"));
            assert_eq!(url(None, &[(name, region), VIRTUAL_HOSTED]).await, format!("https://b.s3.{region}.{domain}/x"));
        }
    }
}

#[tokio::test]
async fn an_endpoint_overrides_the_region() {
    let region = ("AWS_REGION", "cn-north-1");
    assert_eq!(url(Some("https://store.test"), &[region]).await, "https://store.test/b/x");
    assert_eq!(url(None, &[region, ("AWS_ENDPOINT_URL", "https://store.test")]).await, "https://store.test/b/x");
}

#[test]
fn tokens_come_from_the_domain_of_the_region() {
    let region = ("AWS_REGION", "cn-north-1");
    let service = |variables: &[_]| builder(None, variables).get_config_value(&AmazonS3ConfigKey::StsEndpoint).unwrap();
    assert_eq!(service(&[region]), "https://sts.cn-north-1.amazonaws.com.cn");
    assert_eq!(service(&[region, ("AWS_ENDPOINT_URL_STS", "https://sts.test")]), "https://sts.test");
}

#[tokio::test]
async fn the_virtual_hosted_style_names_the_bucket_once() {
    for (endpoint, expected) in [
        ("https://store.test", "https://b.store.test/x"),
        ("https://store.test:9000/", "https://b.store.test:9000/x"),
        ("https://big.test", "https://b.big.test/x"),
        ("https://b.store.test/", "https://b.store.test/x"),
        ("https://store.test/b", "https://store.test/b/x"),
        ("https://127.0.0.1:9000", "https://127.0.0.1:9000/b/x"),
    ] {
        assert_eq!(url(Some(endpoint), &[VIRTUAL_HOSTED]).await, expected);
        assert_eq!(url(None, &[VIRTUAL_HOSTED, ("AWS_ENDPOINT_URL", endpoint)]).await, expected);
    }
}
