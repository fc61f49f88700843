//! Creates a one-off `ConclaveOperation` and follows its progress.

use std::{
    fmt::Debug,
    io::{IsTerminal, stdin},
    time::{Duration, Instant},
};

use conclave_operator::resource::{ConclaveOperation, OperationSpec, OperationStatus, Phase, Task, UNOBSERVED};
use k8s_openapi::NamespaceResourceScope;
use kube::{Resource, ResourceExt, api::PostParams};
use serde::{Serialize, de::DeserializeOwned};

use crate::{Done, target::TargetCluster};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A running operator would have processed the request by then.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(60);
/// Keep finished operations until the next day.
const RETENTION_S: i32 = 86_400;
const CONSENT: &str = "data may be lost";

/// Prompts the user to accept data loss.
///
/// # Errors
/// Fails if there is no terminal or the user declines.
pub(crate) fn confirm_data_loss() -> Done {
    if !stdin().is_terminal() {
        return Err("writes that reached only the lost members will be lost; confirm with `--accept-data-loss`".into());
    }
    eprint!("Writes that reached only the lost members will be lost permanently. To continue, type `{CONSENT}`: ");
    let mut answer = String::new();
    stdin().read_line(&mut answer)?;
    if answer.trim() == CONSENT { Ok(()) } else { Err("nothing was done".into()) }
}

/// The status of a request, as reported by the operator.
pub(crate) enum RequestStatus<T> {
    InProgress(String),
    Done(T),
    /// The request failed permanently.
    Failed(String),
}

/// Requests an operation, and waits for it if `waits` is set.
///
/// # Errors
/// Fails if the operation is rejected or cannot complete.
pub(crate) async fn execute(target: &TargetCluster, task: Task, waits: bool) -> Done {
    let spec = OperationSpec { cluster: target.name.clone(), task, ttl_seconds_after_finished: Some(RETENTION_S) };
    let name = create(target, ConclaveOperation::new("", spec)).await?;
    if waits {
        println!("{}", follow(target, &name, status_of).await?);
    } else {
        print_how_to_follow::<ConclaveOperation>(target, &name);
    }
    Ok(())
}

/// Returns the status of an operation, with its last message as the result.
pub(crate) fn status_of(operation: &ConclaveOperation) -> Option<RequestStatus<String>> {
    // Until an operator writes a status, the API server shows an `UNOBSERVED` default.
    let OperationStatus { phase, message, .. } =
        operation.status.clone().filter(|status| status.observed_generation != Some(UNOBSERVED))?;
    Some(match phase {
        Phase::Pending | Phase::Running => RequestStatus::InProgress(message),
        Phase::Succeeded => RequestStatus::Done(message),
        Phase::Rejected => RequestStatus::Failed(format!("refused: {message}")),
    })
}

/// Creates a request resource with a generated name, and returns that name.
///
/// # Errors
/// Fails if the API server rejects the resource.
pub(crate) async fn create<K>(target: &TargetCluster, mut requested: K) -> Done<String>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + Serialize + DeserializeOwned,
{
    let meta = requested.meta_mut();
    meta.name = None;
    meta.generate_name = Some(format!("{}-", target.name));
    Ok(target.api::<K>().create(&PostParams::default(), &requested).await?.name_any())
}

pub(crate) fn print_how_to_follow<K: Resource<DynamicType = ()>>(target: &TargetCluster, name: &str) {
    println!("requested; follow it with `kubectl get {} {name} --namespace {}`", K::plural(&()), target.namespace);
}

/// Prints the progress of a request, and returns its result. `status_of` returns `None` until an operator has processed
/// the request.
///
/// # Errors
/// Fails if the request fails, is deleted or is never processed.
pub(crate) async fn follow<K, T>(
    target: &TargetCluster,
    name: &str,
    status_of: impl Fn(&K) -> Option<RequestStatus<T>>,
) -> Done<T>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    let requests = target.api::<K>();
    let namespace = &target.namespace;
    let started = Instant::now();
    let mut reported = String::new();
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    loop {
        ticker.tick().await;
        let request = requests.get_opt(name).await?.ok_or_else(|| format!("{name} was deleted"))?;
        match status_of(&request) {
            None if started.elapsed() > OPERATOR_TIMEOUT => {
                return Err(format!(
                    "no operator has processed {name}; check that one is running and manages {namespace} (`kubectl get \
             deployments --all-namespaces --selector app.kubernetes.io/name=conclave-operator`)"
                )
                .into());
            }
            Some(RequestStatus::Failed(reason)) => return Err(reason.into()),
            Some(RequestStatus::Done(result)) => return Ok(result),
            Some(RequestStatus::InProgress(message)) if message != reported => {
                eprintln!("{:>4} s  {message}", started.elapsed().as_secs());
                reported = message;
            }
            None | Some(RequestStatus::InProgress(_)) => {}
        }
    }
}
