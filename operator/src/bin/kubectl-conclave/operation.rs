//! What the operator is to do once: a `ConclaveOperation`, and how far it is.

use std::{
    fmt::Debug,
    io::{IsTerminal, stdin},
    time::{Duration, Instant},
};

use conclave_operator::resource::{ConclaveOperation, OperationSpec, OperationStatus, Phase, Task, UNOBSERVED};
use k8s_openapi::NamespaceResourceScope;
use kube::{Resource, ResourceExt, api::PostParams};
use serde::{Serialize, de::DeserializeOwned};

use crate::{Done, subject::Subject};

const LOOK: Duration = Duration::from_millis(500);
/// An operator that runs has looked at it by then.
const UNHEARD: Duration = Duration::from_secs(60);
/// Long enough to be read by whoever comes to work the next day.
const KEPT_S: i32 = 86_400;
const CONSENT: &str = "data may be lost";

/// Whether the person who sits here says so.
///
/// # Errors
/// If nobody does.
pub(crate) fn accepts_data_loss() -> Done<bool> {
    if !stdin().is_terminal() {
        return Err("writes that reached only the lost members will be lost; confirm with `--accept-data-loss`".into());
    }
    eprint!("Writes that reached only the lost members will be lost permanently. To continue, type `{CONSENT}`: ");
    let mut said = String::new();
    stdin().read_line(&mut said)?;
    if said.trim() == CONSENT { Ok(true) } else { Err("nothing was done".into()) }
}

/// What the operator says of something that it was asked for.
pub(crate) enum Word {
    UnderWay(String),
    Done(String),
    /// Nothing more comes of it.
    Never(String),
}

/// Asks for it, and waits until it is done if that is wanted.
///
/// # Errors
/// Why it will never be done.
pub(crate) async fn carry_out(subject: &Subject, task: Task, waits: bool) -> Done {
    let spec = OperationSpec { cluster: subject.name.clone(), task, ttl_seconds_after_finished: Some(KEPT_S) };
    let word = |operation: &ConclaveOperation| {
        let OperationStatus { phase, message, .. } =
            operation.status.clone().filter(|status| status.observed_generation != Some(UNOBSERVED))?;
        Some(match phase {
            Phase::Pending | Phase::Running => Word::UnderWay(message),
            Phase::Succeeded => Word::Done(message),
            Phase::Rejected => Word::Never(format!("refused: {message}")),
        })
    };
    ask(subject, ConclaveOperation::new("", spec), waits, word).await
}

/// Writes what asks for something, under a new name, and follows what the operator says of it.
///
/// # Errors
/// Why nothing comes of it.
pub(crate) async fn ask<K>(subject: &Subject, mut asked: K, waits: bool, word: impl Fn(&K) -> Option<Word>) -> Done
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + Serialize + DeserializeOwned,
{
    let meta = asked.meta_mut();
    (meta.name, meta.generate_name) = (None, Some(format!("{}-", subject.name)));
    let requests = subject.api::<K>();
    let name = requests.create(&PostParams::default(), &asked).await?.name_any();
    let namespace = &subject.namespace;
    if !waits {
        println!("requested; follow it with `kubectl get {} {name} --namespace {namespace}`", K::plural(&()));
        return Ok(());
    }
    let (began, mut told) = (Instant::now(), String::new());
    let mut looks = tokio::time::interval(LOOK);
    loop {
        looks.tick().await;
        let request = requests.get_opt(&name).await?.ok_or_else(|| format!("{name} was deleted"))?;
        match word(&request) {
            None if began.elapsed() > UNHEARD => {
                return Err(format!(
                    "no operator has processed {name}; check that one is running and manages {namespace} (`kubectl get \
             deployments --all-namespaces --selector app.kubernetes.io/name=conclave-operator`)"
                )
                .into());
            }
            Some(Word::Never(why)) => return Err(why.into()),
            Some(Word::Done(message)) => {
                println!("{message}");
                return Ok(());
            }
            Some(Word::UnderWay(message)) if message != told => {
                eprintln!("{:>4} s  {message}", began.elapsed().as_secs());
                told = message;
            }
            None | Some(Word::UnderWay(_)) => {}
        }
    }
}
