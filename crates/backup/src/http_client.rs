//! Builds the HTTP clients for a store and its credential services.
//!
//! `object_store`'s own client cannot take another certificate verifier. Its verifier rejects a self-signed certificate
//! that is its own CA, and cannot be built on a machine without CAs. This one verifies stores as members are verified.

use std::{fmt::Display, time::Duration};

use conclave_net::tls::{self, File, TlsFlags, TrustPolicy};
use object_store::{
    ClientConfigKey as Key, ClientOptions,
    client::{HttpClient, HttpConnector},
};
use reqwest::{ClientBuilder, NoProxy, Proxy};

use super::{BackupError, transport::Transport, variables::parse_boolean};

const USER_AGENT: &str = concat!("conclavectl/", env!("CARGO_PKG_VERSION"));

type SetTimer = fn(ClientBuilder, Duration) -> ClientBuilder;

#[derive(Debug)]
pub(super) struct Connector {
    /// The start of the cloud's variables, for messages.
    prefix: &'static str,
    tls: rustls::ClientConfig,
}

impl Connector {
    /// Loads the trusted certificates, and checks the other settings. `cacert` is the flag's value.
    pub(super) fn new(prefix: &'static str, options: &ClientOptions, cacert: &str) -> Result<Self, BackupError> {
        let settings = Settings { prefix, options };
        let mut files = Vec::new();
        if !cacert.is_empty() {
            files.push(File::new("--store-cacert", cacert.as_ref()));
        }
        if let Some(pem) = settings.text(Key::ProxyCaCertificate)
            && settings.text(Key::ProxyUrl).is_some()
        {
            files.push(File::embedded(&settings.variable(Key::ProxyCaCertificate), pem.as_bytes()));
        }

        let trust = if settings.is_on(Key::AllowInvalidCertificates)? {
            TrustPolicy::Any
        } else {
            TrustPolicy::Files { files, with_system: !settings.is_on(Key::NoSystemCertificates)? }
        };
        let tls = tls::client_config(&TlsFlags::default(), &trust, None)
            .map_err(|error| BackupError::invalid_option(error.to_string()))?;

        let connector = Self { prefix, tls };
        connector.builder(options).map(drop)?;
        Ok(connector)
    }

    fn builder(&self, options: &ClientOptions) -> Result<ClientBuilder, BackupError> {
        let settings = Settings { prefix: self.prefix, options };
        // A decompressed response would not have the object's size.
        let mut builder = ClientBuilder::new().no_gzip().no_brotli().no_zstd().no_deflate();
        builder = builder
            .user_agent(settings.text(Key::UserAgent).unwrap_or_else(|| USER_AGENT.to_owned()))
            .https_only(!settings.is_on(Key::AllowHttp)?)
            .http2_keep_alive_while_idle(settings.is_on(Key::Http2KeepAliveWhileIdle)?)
            .http2_max_frame_size(settings.parsed(Key::Http2MaxFrameSize, str::parse::<u32>)?);

        let timers: [(Key, SetTimer); _] = [
            (Key::Timeout, ClientBuilder::timeout),
            (Key::ConnectTimeout, ClientBuilder::connect_timeout),
            (Key::ReadTimeout, ClientBuilder::read_timeout),
            (Key::PoolIdleTimeout, ClientBuilder::pool_idle_timeout),
            (Key::Http2KeepAliveInterval, ClientBuilder::http2_keep_alive_interval),
            (Key::Http2KeepAliveTimeout, ClientBuilder::http2_keep_alive_timeout),
        ];
        for (key, set) in timers {
            if let Some(duration) = settings.parsed(key, humantime::parse_duration)? {
                builder = set(builder, duration);
            }
        }
        if let Some(connections) = settings.parsed(Key::PoolMaxIdlePerHost, str::parse::<usize>)? {
            builder = builder.pool_max_idle_per_host(connections);
        }
        // Without this setting, reqwest follows HTTPS_PROXY and NO_PROXY. Its error could show the proxy's password.
        if let Some(proxy) = settings.parsed(Key::ProxyUrl, |url| Proxy::all(url).or(Err("it is not a URL")))? {
            let excluded = settings.text(Key::ProxyExcludes).and_then(|hosts| NoProxy::from_string(&hosts));
            builder = builder.proxy(proxy.no_proxy(excluded));
        }

        let (builder, protocols) = if settings.is_on(Key::Http2Only)? {
            (builder.http2_prior_knowledge(), &["h2"][..])
        } else if settings.is_on(Key::Http1Only)? {
            (builder.http1_only(), &["http/1.1"][..])
        } else {
            (builder, &["h2", "http/1.1"][..])
        };
        let mut tls = self.tls.clone();
        tls.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        Ok(builder.tls_backend_preconfigured(tls))
    }
}

impl HttpConnector for Connector {
    /// For a credential service, `object_store` passes other timeouts and may allow plain HTTP.
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let failed = |source| object_store::Error::Generic { store: "HTTP client", source };
        let builder = self.builder(options).map_err(|error| failed(error.into()))?;
        let client = builder.build().map_err(|error| failed(error.into()))?;
        Ok(HttpClient::new(Transport(HttpClient::new(client))))
    }
}

/// Reads `object_store`'s options, which keep the values of variables as text.
struct Settings<'a> {
    prefix: &'static str,
    options: &'a ClientOptions,
}

impl Settings<'_> {
    fn variable(&self, key: Key) -> String {
        format!("{}{}", self.prefix, key.as_ref().to_uppercase())
    }

    fn text(&self, key: Key) -> Option<String> {
        self.options.get_config_value(&key)
    }

    fn parsed<T, E: Display>(&self, key: Key, parse: fn(&str) -> Result<T, E>) -> Result<Option<T>, BackupError> {
        let invalid = |reason| BackupError::invalid_option(format!("{} is invalid: {reason}", self.variable(key)));
        self.text(key).map(|text| parse(&text).map_err(invalid)).transpose()
    }

    fn is_on(&self, key: Key) -> Result<bool, BackupError> {
        Ok(self.parsed(key, parse_boolean)? == Some(true))
    }
}
