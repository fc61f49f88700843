//! Clients for S3, GCS and Azure. Flags override the environment, which overrides the defaults.

use std::{ffi::OsString, sync::Arc, time::Duration};

use object_store::{
    BackoffConfig, ClientConfigKey, ClientOptions, ObjectStore, RetryConfig, azure::MicrosoftAzureBuilder,
    gcp::GoogleCloudStorageBuilder,
};
use url::Url;

use super::{
    BackupError,
    http_client::Connector,
    location::Kind,
    s3,
    store_error::{self, Operation},
    variables::Variables,
};

/// Enough to transfer an 8 MiB part at 70 kB/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// Includes 30 s for the name lookup, which takes 5 s per search domain while the first name server is silent.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(40);
/// How long a failing request is retried: enough to outlast a restart or throttling of the store.
const RETRY_BUDGET: Duration = Duration::from_secs(60);
const MIN_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// The `--store-*` flags. An empty string means that the flag is not set.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// Replaces the cloud's endpoint; `http://` disables TLS.
    pub endpoint: String,
    /// A PEM file of CAs. The system's CAs stay trusted, because the same client fetches tokens from the cloud.
    pub cacert: String,
    pub skip_tls_verify: bool,
}

/// The settings from which a bucket's client is built.
#[derive(Clone, Debug)]
pub(super) struct Bucket {
    pub(super) cloud: Cloud,
    pub(super) name: String,
    pub(super) access: Access,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cloud {
    S3,
    Gcs,
    Azure,
}

impl Cloud {
    /// Returns the start of the names of its environment variables.
    pub(super) fn variable_prefix(self) -> &'static str {
        match self {
            Self::S3 => "AWS_",
            Self::Gcs => "GOOGLE_",
            Self::Azure => "AZURE_",
        }
    }
}

impl Bucket {
    /// Reads the CA and credential files, and builds a client. Sends no request.
    pub(super) fn client(
        &self,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Arc<dyn ObjectStore>, BackupError> {
        // Two dependencies need a default crypto provider when several are compiled in.
        let _ = conclave_net::tls::crypto_provider().install_default();

        let prefix = self.cloud.variable_prefix();
        let variables = Variables::new(prefix, environment);
        let options = self.access.options(&variables)?;
        let connector = Connector::new(prefix, &options, &self.access.cacert)?;
        let endpoint = self.access.endpoint();

        let built = match self.cloud {
            Cloud::S3 => {
                let builder = s3::builder(&self.name, endpoint, &variables)?;
                shared(builder.with_client_options(options).with_retry(retry()).with_http_connector(connector).build())
            }
            Cloud::Gcs => {
                let mut builder = variables
                    .configure(GoogleCloudStorageBuilder::new(), GoogleCloudStorageBuilder::with_config)?
                    .with_bucket_name(&self.name);
                if let Some(endpoint) = endpoint {
                    builder = builder.with_base_url(endpoint);
                }
                shared(builder.with_client_options(options).with_retry(retry()).with_http_connector(connector).build())
            }
            Cloud::Azure => {
                let mut builder = variables
                    .configure(MicrosoftAzureBuilder::new(), MicrosoftAzureBuilder::with_config)?
                    .with_container_name(&self.name);
                if let Some(endpoint) = endpoint {
                    // With AZURE_STORAGE_USE_EMULATOR `object_store` ignores the endpoint.
                    builder = builder.with_use_emulator(false).with_endpoint(endpoint.to_owned());
                }
                shared(builder.with_client_options(options).with_retry(retry()).with_http_connector(connector).build())
            }
        };
        let bucket = format!("the bucket {}", self.name);
        built.map_err(|error| store_error::failed(Kind::Bucket(self.cloud), &bucket, Operation::Opening, &error))
    }
}

fn shared(built: object_store::Result<impl ObjectStore>) -> object_store::Result<Arc<dyn ObjectStore>> {
    Ok(Arc::new(built?))
}

/// Returns whether `endpoint`, the value of the flag or variable `setting`, disables TLS.
fn is_plain_http(setting: &str, endpoint: &str) -> Result<bool, BackupError> {
    // `Url` would strip or encode spaces and other such characters, but the store gets the raw text.
    let is_sendable = endpoint.is_ascii() && endpoint.parse::<hyper::Uri>().is_ok();
    match Url::parse(endpoint).as_ref().map(Url::scheme) {
        Ok(scheme @ ("http" | "https")) if is_sendable => Ok(scheme == "http"),
        _ => Err(BackupError::invalid_option(format!("{setting} {endpoint:?} is not an http or https URL"))),
    }
}

impl Access {
    /// HTTP settings from the variables and the flags.
    pub(super) fn options(&self, variables: &Variables) -> Result<ClientOptions, BackupError> {
        let mut options = ClientOptions::new().with_timeout(REQUEST_TIMEOUT).with_connect_timeout(CONNECT_TIMEOUT);
        // This comes before the variables, so that `AWS_ALLOW_HTTP=false` can forbid it.
        if self.endpoint().is_none()
            && let Some((name, endpoint)) = variables.endpoint()
        {
            options = options.with_allow_http(is_plain_http(name, endpoint)?);
        }
        for (name, value) in variables.unprefixed() {
            if let Ok(key) = name.parse::<ClientConfigKey>() {
                options = options.with_config(key, value);
            }
        }
        if let Some(endpoint) = self.endpoint()
            && is_plain_http("--store-endpoint", endpoint)?
        {
            options = options.with_allow_http(true);
        }

        if !self.cacert.is_empty() {
            // The flag overrides an environment variable that disables verification.
            options = options.with_allow_invalid_certificates(false);
        }
        Ok(if self.skip_tls_verify { options.with_allow_invalid_certificates(true) } else { options })
    }

    fn endpoint(&self) -> Option<&str> {
        (!self.endpoint.is_empty()).then(|| self.endpoint.trim_end_matches('/'))
    }
}

/// Retries a request for [`RETRY_BUDGET`].
///
/// `object_store` also limits the number of retries, and stops at whichever limit comes first. So that number is
/// set higher than the retries that fit in the budget with the shortest back-off.
fn retry() -> RetryConfig {
    let out_of_reach = RETRY_BUDGET.div_duration_f64(MIN_BACKOFF) as usize + 1;
    RetryConfig {
        backoff: BackoffConfig { init_backoff: MIN_BACKOFF, max_backoff: MAX_BACKOFF, base: 2. },
        max_retries: out_of_reach,
        retry_timeout: RETRY_BUDGET,
    }
}
