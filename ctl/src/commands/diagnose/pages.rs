//! Scrapes the members' metrics for `doctor` and `top`. A *page* is one member's parsed response to `/metrics`.
//!
//! Pages are fetched from each member's first client URL, unless the user gives `--metrics-urls`. Those URLs do not say
//! which member they belong to, so the member ID is then read from the page. `attach_pages` uses the ID to add each
//! page to the right member of the cluster report.

use super::{ClusterReport, MemberReport, Page, Validity, collect::target};
use crate::{
    client::{Config, Endpoint, HttpClient, METRICS},
    failure::Failure,
};

/// HTTP clients for the members' metrics endpoints.
pub(in crate::commands) struct MetricsScraper(Vec<MetricsEndpoint>);

#[derive(Clone)]
struct MetricsEndpoint {
    /// The URL, for display.
    text: String,
    /// The member ID, if known before scraping.
    member: Option<u64>,
    http_client: Result<HttpClient, String>,
}

/// The result of one scrape.
pub(in crate::commands) struct Scrape {
    endpoint: String,
    member: Option<u64>,
    metrics: Result<ScrapedMetrics, String>,
}

struct ScrapedMetrics {
    member: u64,
    page: Page,
    /// Lower and upper bounds on how far the member's clock is ahead, in seconds.
    clock_offset: Option<(f64, f64)>,
    certificate: Option<Validity>,
}

/// Parses metrics URLs.
///
/// # Errors
/// Fails if a URL is invalid.
pub(in crate::commands) fn metrics_endpoints(urls: &[String]) -> Result<Vec<Endpoint>, Failure> {
    let urls = urls.iter().filter(|url| !url.is_empty());
    urls.map(|url| Endpoint::parse(url.trim())).collect::<Result<_, _>>().map_err(Failure::bad_args)
}

impl MetricsScraper {
    /// Uses `metrics_endpoints`, or the members' client URLs if it is empty.
    pub(in crate::commands) fn new(config: &Config, metrics_endpoints: &[Endpoint], members: &[MemberReport]) -> Self {
        let client_urls = members
            .iter()
            .filter_map(|member_report| Some((Some(member_report.member.id), target(&member_report.member)?)));
        let targets: Vec<_> = if metrics_endpoints.is_empty() {
            client_urls.collect()
        } else {
            metrics_endpoints.iter().map(|endpoint| (None, endpoint.clone())).collect()
        };
        let endpoint = |(member, target): (_, Endpoint)| {
            let http_client = config.http_client(&target);
            MetricsEndpoint { text: target.text, member, http_client }
        };
        Self(targets.into_iter().map(endpoint).collect())
    }

    pub(in crate::commands) async fn scrape(&self) -> Vec<Scrape> {
        let tasks: Vec<_> = self.0.iter().map(|endpoint| tokio::task::spawn_local(scrape(endpoint.clone()))).collect();
        let mut all = Vec::new();
        for task in tasks {
            all.push(task.await.expect("the task neither panics nor is aborted"));
        }
        all
    }
}

async fn scrape(endpoint: MetricsEndpoint) -> Scrape {
    let metrics = async {
        let response = endpoint.http_client?.get(METRICS).await?;
        let page = Page::parse(&response.text);
        let member = endpoint.member.or_else(|| page.member()).ok_or("the page has no member ID")?;
        Ok(ScrapedMetrics { member, page, clock_offset: response.clock_offset, certificate: response.certificate })
    };
    Scrape { endpoint: endpoint.text, member: endpoint.member, metrics: metrics.await }
}

/// Attaches scrape results to their members. A failed scrape goes to `unseen`, the list of checks that were not made.
pub(in crate::commands) fn attach_pages(report: &mut ClusterReport, scrapes: Vec<Scrape>) {
    for Scrape { endpoint, member, metrics } in scrapes {
        let reason = match metrics {
            Ok(metrics) => {
                if let Some(owner) = report.members.iter_mut().find(|known| known.member.id == metrics.member) {
                    owner.page = Some(metrics.page);
                    owner.clock_offset = metrics.clock_offset;
                    owner.certificate = metrics.certificate;
                    continue;
                }
                format!("the page belongs to {:x}, which is not a member", metrics.member)
            }
            Err(reason) => {
                // A member that did not return its status either is already reported as unreachable.
                let is_unreachable =
                    report.members.iter().any(|known| Some(known.member.id) == member && known.status.is_err());
                if is_unreachable {
                    continue;
                }
                reason
            }
        };
        report.inspection.unseen.push(format!("metrics at {endpoint}: {reason}"));
    }
}
