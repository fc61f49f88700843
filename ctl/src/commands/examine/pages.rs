//! Scrapes members' metrics from their client ports or from given URLs.

use super::{Page, Picture, Seen, look::target};
use crate::{
    client::{Config, Endpoint, METRICS, Validity, Visitor},
    failure::Failure,
};

/// HTTP clients for the members' metrics endpoints.
pub(in crate::commands) struct Pages(Vec<Place>);

#[derive(Clone)]
struct Place {
    /// The URL, for display.
    text: String,
    /// The member ID, if known before scraping.
    member: Option<u64>,
    visitor: Result<Visitor, String>,
}

/// The result of one scrape.
pub(in crate::commands) struct Visited {
    place: String,
    member: Option<u64>,
    found: Result<Found, String>,
}

struct Found {
    member: u64,
    page: Page,
    ahead: Option<(f64, f64)>,
    certificate: Option<Validity>,
}

/// Parses metrics URLs.
///
/// # Errors
/// Fails if a URL is invalid.
pub(in crate::commands) fn places(urls: &[String]) -> Result<Vec<Endpoint>, Failure> {
    let urls = urls.iter().filter(|url| !url.is_empty());
    urls.map(|url| Endpoint::parse(url.trim())).collect::<Result<_, _>>().map_err(Failure::bad_args)
}

impl Pages {
    /// Uses `places`, or the members' client URLs if it is empty.
    pub(in crate::commands) fn new(config: &Config, places: &[Endpoint], members: &[Seen]) -> Self {
        let own = members.iter().filter_map(|seen| Some((Some(seen.member.id), target(&seen.member)?)));
        let targets: Vec<_> =
            if places.is_empty() { own.collect() } else { places.iter().map(|place| (None, place.clone())).collect() };
        let place = |(member, target): (_, Endpoint)| {
            let visitor = config.visitor(&target);
            Place { text: target.text, member, visitor }
        };
        Self(targets.into_iter().map(place).collect())
    }

    pub(in crate::commands) async fn visit(&self) -> Vec<Visited> {
        let tasks: Vec<_> = self.0.iter().map(|place| tokio::task::spawn_local(visit(place.clone()))).collect();
        let mut all = Vec::new();
        for task in tasks {
            all.push(task.await.expect("the task neither panics nor is aborted"));
        }
        all
    }
}

async fn visit(place: Place) -> Visited {
    let found = async {
        let visit = place.visitor?.get(METRICS).await?;
        let page = Page::parse(&visit.text);
        let member = place.member.or_else(|| page.member()).ok_or("the page has no member ID")?;
        Ok(Found { member, page, ahead: visit.ahead, certificate: visit.certificate })
    };
    Visited { place: place.text, member: place.member, found: found.await }
}

impl Picture {
    /// Attaches scrape results to their members.
    pub(in crate::commands) fn take_pages(&mut self, visited: Vec<Visited>) {
        for Visited { place, member, found } in visited {
            let why = match found {
                Ok(found) => match self.members.iter_mut().find(|seen| seen.member.id == found.member) {
                    Some(seen) => {
                        (seen.page, seen.ahead, seen.certificate) = (Some(found.page), found.ahead, found.certificate);
                        continue;
                    }
                    None => format!("the page belongs to {:x}, which is not a member", found.member),
                },
                // An unreachable member is reported separately.
                Err(_) if self.members.iter().any(|s| Some(s.member.id) == member && s.status.is_err()) => continue,
                Err(why) => why,
            };
            self.closer.unseen.push(format!("metrics at {place}: {why}"));
        }
    }
}
