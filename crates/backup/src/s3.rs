//! Chooses the URL of an S3 bucket, and the forms of request that most stores accept.

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum};
use url::Url;

use super::{
    BackupError,
    variables::{Variables, parse_boolean},
};

pub(super) const CHECKSUM_VARIABLE: &str = "AWS_REQUEST_CHECKSUM_CALCULATION";
const STYLE_VARIABLE: &str = "AWS_VIRTUAL_HOSTED_STYLE_REQUEST";

/// The starts of the names of Amazon's regions outside `amazonaws.com`, which `object_store` assumes, and their domains.
const DOMAINS: [(&str, &str); 6] = [
    ("cn-", "amazonaws.com.cn"),
    ("eusc-", "amazonaws.eu"),
    ("eu-isoe-", "cloud.adc-e.uk"),
    ("us-iso-", "c2s.ic.gov"),
    ("us-isob-", "sc2s.sgov.gov"),
    ("us-isof-", "csp.hci.ic.gov"),
];

/// Configures a bucket's client. `endpoint_flag` overrides the variables.
pub(super) fn builder(
    bucket: &str,
    endpoint_flag: Option<&str>,
    variables: &Variables,
) -> Result<AmazonS3Builder, BackupError> {
    let mut builder = variables.configure(defaults(variables), AmazonS3Builder::with_config)?.with_bucket_name(bucket);
    let region = builder.get_config_value(&Key::Region).unwrap_or_default();
    let domain = DOMAINS.into_iter().find(|(start, _)| region.starts_with(start)).map(|(_, domain)| domain);
    let regional = |service: &str| domain.map(|domain| format!("https://{service}.{region}.{domain}"));
    if let Some(token_service) = regional("sts")
        && builder.get_config_value(&Key::StsEndpoint).is_none()
    {
        builder = builder.with_config(Key::StsEndpoint, token_service);
    }

    let from_variables = variables.endpoint().map(|(_, endpoint)| endpoint);
    let chosen = endpoint_flag.or(from_variables);
    let Some(endpoint) = chosen.map(str::to_owned).or_else(|| regional("s3")) else { return Ok(builder) };

    let is_virtual_hosted = variables.get(STYLE_VARIABLE).map_or(Ok(false), parse_boolean);
    let is_virtual_hosted = is_virtual_hosted
        .map_err(|reason| BackupError::invalid_option(format!("{STYLE_VARIABLE} is invalid: {reason}")))?;
    let endpoint = endpoint.trim_end_matches('/');
    let endpoint = if is_virtual_hosted { with_bucket(endpoint, bucket) } else { endpoint.to_owned() };
    // `object_store` prefers this key to the generic endpoint.
    Ok(builder.with_config(Key::S3Endpoint, endpoint))
}

fn defaults(variables: &Variables) -> AmazonS3Builder {
    // Objects are deleted one at a time, and not every store has the request that deletes many.
    let builder = AmazonS3Builder::new().with_disable_bulk_delete(true);
    // Object Lock needs a checksum on each upload. A few other stores reject it, so Amazon's variable turns it off.
    match variables.get(CHECKSUM_VARIABLE) {
        Some(value) if value.eq_ignore_ascii_case("when_required") => builder,
        _ => builder.with_checksum_algorithm(Checksum::SHA256),
    }
}

/// Returns the bucket's URL in virtual-hosted style, where `object_store` adds nothing to the endpoint.
fn with_bucket(endpoint: &str, bucket: &str) -> String {
    let (Ok(url), Some((scheme, rest))) = (Url::parse(endpoint), endpoint.split_once("://")) else {
        return endpoint.to_owned();
    };
    let is_in_host = |host: &str| format!("{host}.").starts_with(&format!("{}.", bucket.to_lowercase()));
    let is_in_path = url.path().rsplit('/').next() == Some(bucket);
    match url.domain() {
        host if is_in_path || host.is_some_and(is_in_host) => endpoint.to_owned(),
        Some(_) => format!("{scheme}://{bucket}.{rest}"),
        // An IP address has no subdomains.
        None => format!("{endpoint}/{bucket}"),
    }
}
