//! Follows a file that holds a signed token, as Kubernetes renews one in a Pod.
//!
//! A renewed token may be signed with a key that the members do not have yet. So the client switches to it only once a
//! member has accepted it, and keeps the token before it for members that get the key later.

use std::{
    fs::File,
    io::Read,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use conclave_proto::{
    etcdserverpb::{AuthStatusRequest, AuthStatusResponse},
    text,
};
use tokio::{task::spawn_blocking, time::sleep};
use tonic::{Request, metadata::AsciiMetadataValue};

use crate::{
    Client, Error,
    call::{AttemptOutcome, classify, repeatable_unary},
    login::header_value,
    namespace::Namespace,
    router::Link,
};

const MAX_FILE_BYTES: u64 = 64 << 10;
/// The file is also read after each refusal.
const REREAD_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the token in a file, without surrounding white space. `conclavectl` shares this.
///
/// # Errors
/// [`Error::Login`] if the file cannot be read, or does not hold one token.
#[doc(hidden)]
pub fn read_token_file(path: &Path) -> Result<String, Error> {
    let unusable = |why: &str| Error::Login(format!("cannot use the token file {}: {why}", path.display()));
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
        .map_err(|error| unusable(&error.to_string()))?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(unusable(&format!("it is larger than {MAX_FILE_BYTES} bytes")));
    }

    let content = text::decode(&bytes).map_err(|error| unusable(&error.to_string()))?;
    match content.trim() {
        "" => Err(unusable("it is empty")),
        token if token.bytes().all(|byte| byte.is_ascii_graphic()) => Ok(token.to_owned()),
        _ => Err(unusable("it must hold one token of ASCII characters, without spaces")),
    }
}

/// Calls `read` on another thread, so that a slow file system does not delay heartbeats.
async fn load(path: &Path, read: fn(&Path) -> Result<String, Error>) -> Result<AsciiMetadataValue, Error> {
    let path = path.to_owned();
    let token = spawn_blocking(move || read(&path)).await.map_err(|error| Error::Login(error.to_string()))??;
    header_value(token)
}

fn reread(path: &Path) -> Result<String, Error> {
    // Opening a pipe a second time could block forever.
    if !path.is_file() {
        return Err(Error::Login(format!("the token file {} is missing or cannot be read twice", path.display())));
    }
    read_token_file(path)
}

/// Fails with [`Error::Login`] if the member refuses `token`.
async fn present(link: &Link, token: &AsciiMetadataValue) -> Result<(), Error> {
    let request = || {
        let mut request = Request::new(AuthStatusRequest {});
        request.metadata_mut().insert("token", token.clone());
        request
    };
    let response = repeatable_unary::<_, AuthStatusResponse>(link, "/etcdserverpb.Auth/AuthStatus", request).await;
    let Err(status) = response else { return Ok(()) };

    let why = status.message().to_owned();
    match classify(&status) {
        AttemptOutcome::Unauthenticated => Err(Error::Login(why)),
        // etcd lets only root make this call, but it checks the token first.
        AttemptOutcome::Rejected => Ok(()),
        // The caller fills in the endpoint, and tries the next one.
        AttemptOutcome::NotDone | AttemptOutcome::Lost => Err(Error::Unreachable { endpoint: String::new(), why }),
    }
}

impl Client {
    /// Returns the newest token that the member accepts. A client's first token is not checked, because a candidate must
    /// be able to start before the members have its key or its binding.
    pub(crate) async fn choose_token(&self, link: &Link, path: &Path) -> Result<AsciiMetadataValue, Error> {
        let earlier_tokens = self.recent_tokens();
        if earlier_tokens.is_empty() {
            return load(path, read_token_file).await;
        }

        let newest = load(path, reread).await;
        let refusal = match &newest {
            Ok(token) => match present(link, token).await {
                Err(refusal @ Error::Login(_)) => refusal,
                outcome => return outcome.and(newest),
            },
            Err(error) => error.clone(),
        };

        for token in earlier_tokens.into_iter().filter(|token| newest.as_ref().ok() != Some(token)) {
            match present(link, &token).await {
                Ok(()) => {
                    tracing::warn!(error = %refusal, "the token file does not work yet; using an earlier token");
                    return Ok(token);
                }
                Err(Error::Login(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Err(refusal)
    }

    /// Switches to each renewed token until the client is dropped, so that a failover does not begin with a refusal.
    pub(crate) fn follow_token_file(&self, path: PathBuf) {
        let shared = Arc::downgrade(&self.shared);
        self.background().spawn(async move {
            loop {
                sleep(REREAD_INTERVAL).await;
                let newest = load(&path, reread).await.ok();
                let Some(shared) = shared.upgrade() else { return };
                let client = Self { shared, namespace: Namespace::default() };
                if newest.is_some() && newest != client.token() && !client.needs_login() {
                    client.refresh_token().await;
                }
            }
        });
    }
}
