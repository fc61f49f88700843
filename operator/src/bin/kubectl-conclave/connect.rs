//! `connect`: gives a local client access to the cluster.

use std::{fs, io, os::unix::fs::PermissionsExt, process::ExitCode};

use conclave_operator::{
    manifest::{CERTIFICATE, KEY, Names, TRUSTED, mode_of},
    plan::Mode,
    resource::{ConclaveCluster, TlsMode},
};
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::{ResourceExt, api::ListParams};

use crate::{
    Done,
    child::{self, StopSignals},
    forward::forward,
    target::TargetCluster,
};

/// Runs `command` against a ready member and returns its exit code, or waits for Ctrl-C if it is empty. Without `user`,
/// uses the shared client certificate.
///
/// # Errors
/// Fails if no member is ready or the command cannot start.
pub(crate) async fn connect(
    target: &TargetCluster,
    port: u16,
    user: Option<&str>,
    command: Vec<String>,
) -> Done<ExitCode> {
    let cluster = target.api::<ConclaveCluster>().get(&target.name).await?;
    let pods = target.api::<Pod>();
    let member_pods = pods.list(&ListParams::default().labels(&Names::of(&cluster).label_query())).await?;
    // A restore Pod has no probe, so it is ready although it runs no server.
    let serving = member_pods.into_iter().find(|pod| is_ready(pod) && mode_of(pod) != Some(Mode::Restore));
    let name = &target.name;
    let serving = serving.ok_or_else(|| format!("no member is ready; see `kubectl conclave status {name}`"))?;

    let names = Names::of(&cluster);
    let url = names.client_url_at(forward(pods, serving.name_any(), port).await?);
    let mut environment = vec![("ETCDCTL_ENDPOINTS", url)];
    let dir = private_dir()?;
    if cluster.spec.tls.mode != TlsMode::Disabled {
        let secret_name = user.map_or_else(|| names.client_secret(), |user| names.user_secret(user));
        let secret = target.api::<Secret>().get(&secret_name).await?;
        let trust = names.trust_source(secret_name);
        let bundle = target.api::<Secret>().get(&trust.name).await?;
        for (variable, file_name, secret, key) in [
            ("ETCDCTL_CACERT", TRUSTED, &bundle, trust.key.as_str()),
            ("ETCDCTL_CERT", CERTIFICATE, &secret, CERTIFICATE),
            ("ETCDCTL_KEY", KEY, &secret, KEY),
        ] {
            let file = dir.path().join(file_name);
            let data = secret.data.as_ref().and_then(|data| data.get(key));
            fs::write(&file, &data.ok_or_else(|| format!("the Secret {} has no {key}", secret.name_any()))?.0)?;
            environment.push((variable, file.display().to_string()));
        }
    }

    if !command.is_empty() {
        return child::run(&command, environment).await;
    }

    let mut stop = StopSignals::listen()?;
    for (variable, value) in environment {
        println!("export {variable}={value}");
    }
    eprintln!("forwarding to {}; press Ctrl-C to stop", serving.name_any());
    stop.next().await;
    Ok(ExitCode::SUCCESS)
}

/// Creates a directory for the private key, which is deleted on drop. By default, other users could read it.
fn private_dir() -> io::Result<tempfile::TempDir> {
    tempfile::Builder::new().permissions(fs::Permissions::from_mode(0o700)).tempdir()
}

fn is_ready(pod: &Pod) -> bool {
    let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_users_cannot_reach_the_private_key() -> io::Result<()> {
        assert_eq!(private_dir()?.path().metadata()?.permissions().mode() & 0o077, 0);
        Ok(())
    }
}
