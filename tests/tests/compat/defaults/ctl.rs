//! Commands and topics.

use std::{path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::Cluster,
    process::{CommandOutput, Kind, conclavectl, run_to_end},
    release::Release,
};
use serde_json::{Value, json};

use super::Origin;

/// Runs shell scripts in the directory of a cluster with one member. `ctl` is this version's `conclavectl`, and `old`
/// that of the previous release.
struct Shell {
    cluster: Cluster,
}

impl Shell {
    /// Creates a cluster, runs `setup` with the `conclavectl` of its version, and upgrades it.
    async fn start(origin: Origin, setup: &str) -> Result<Self> {
        let mut shell = Self { cluster: Cluster::plan(Kind::Conclave, 1, 0)? };
        origin.create(&mut shell.cluster).await?;
        shell.run(&if origin == Origin::New { setup.to_owned() } else { setup.replace("ctl ", "old ") })?;
        origin.upgrade(&mut shell.cluster).await?;
        shell.cluster.leader().await?;
        Ok(shell)
    }

    fn output(&self, script: &str) -> Result<CommandOutput> {
        let function = |name: &str, program: &Path| {
            format!("{name}() {{ '{}' --endpoints={} \"$@\"; }}", program.display(), self.cluster.members[0].url())
        };
        let ctl = function("ctl", &conclavectl()?);
        let old = function("old", &Release::LATEST.programs()?.join("conclavectl"));
        let mut bash = Command::new("bash");
        bash.args(["-eo", "pipefail", "-c", &format!("{ctl}; {old}; {script}")]).current_dir(self.cluster.dir());
        run_to_end(bash)
    }

    fn run(&self, script: &str) -> Result<String> {
        let output = self.output(script)?;
        ensure!(output.status.success(), "{script}: {output:?}");
        Ok(output.stdout.trim().to_owned())
    }

    /// Checks that `script` fails with the `expected` message, and returns its errors.
    fn refuse(&self, script: &str, expected: &str) -> Result<String> {
        let output = self.output(script)?;
        ensure!(!output.status.success() && output.stderr.contains(expected), "{script}: {output:?}");
        Ok(output.stderr)
    }

    /// Runs the command that a hint recommends.
    fn follow(&self, errors: &str) -> Result<String> {
        let command = errors.split('`').find_map(|part| part.strip_prefix("conclavectl ")).context("no advice")?;
        self.run(&format!("ctl {command}"))
    }
}

#[tokio::test]
async fn commands_change_only_the_keys_and_limits_that_they_name() -> Result<()> {
    for origin in Origin::ALL {
        let setup = "for key in a/1 a/2 b c; do ctl put $key v; done; ctl quota set q/ --keys=1 --bytes=9";
        let shell = Shell::start(origin, setup).await?;

        let errors = shell.refuse("ctl del --prefix ''", "is empty")?;
        shell.refuse(r#"printf '\ndel --prefix ""\n\n\n' | ctl txn"#, "is empty")?;
        shell.refuse("ctl revert --prefix= --rev=1 --yes", "is empty")?;
        shell.refuse(&format!("ctl mirror {} --prefix= --overwrite", shell.cluster.urls()[0]), "is empty")?;
        assert_eq!(shell.run("ctl del --prefix a/")?, "2");
        assert_eq!(shell.follow(&errors)?, "2");

        for (flag, expected) in [("--writes=7", json!([1, 9, 7])), ("--keys=0", json!([0, 9, 7]))] {
            let quota: Value = serde_json::from_str(&shell.run(&format!("ctl quota set q/ {flag} -w json"))?)?;
            assert_eq!(json!([quota["max_keys"], quota["max_bytes"], quota["max_writes"]]), expected, "{origin:?}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_backup_from_before_an_upgrade_or_a_restore_reverts_keys() -> Result<()> {
    for origin in Origin::ALL {
        let setup = "ctl put app/k good; mkdir backups; ctl backup create --to=backups; ctl snapshot save etcd.db";
        let mut shell = Shell::start(origin, setup).await?;
        let revert = |flags: &str| {
            format!(
                "ctl put app/k typo >&2; ctl revert --prefix=app/ --yes {flags} >&2; ctl get app/k --print-value-only"
            )
        };
        for source in ["--from=backups", "--snapshot=etcd.db"] {
            assert_eq!(shell.run(&revert(source))?, "good", "{origin:?}");
        }

        let undo = "ctl del --prefix app/ >&2; ctl revert --prefix=app/ --yes \
                    --undo=$(ctl history --prefix app/ --limit=1 | cut -d: -f1) >&2; ctl get app/k --print-value-only";
        assert_eq!(shell.run(undo)?, "good", "{origin:?}");

        let old_id = shell.cluster.status(0).await?.header.unwrap_or_default().cluster_id;
        shell.cluster.stop(0).await?;
        let member = &shell.cluster.members[0];
        std::fs::remove_dir_all(&member.data_dir)?;
        shell.run(&format!(
            "ctl backup restore --from=backups --data-dir={} --name={} --initial-cluster={} \
             --initial-advertise-peer-urls={}",
            member.data_dir.display(),
            member.name,
            member.initial_cluster,
            member.peer_url()
        ))?;
        shell.cluster.start_member(0).await?;

        shell.refuse(&revert("--from=backups"), "--cluster-id")?;
        shell.refuse(&revert("--snapshot=etcd.db"), "--other-cluster")?;
        let by_id = format!("--from=backups --cluster-id={old_id:x}");
        for flags in [&by_id, "--from=backups --other-cluster", "--snapshot=etcd.db --other-cluster"] {
            assert_eq!(shell.run(&revert(flags))?, "good", "{origin:?}");
        }
        assert_eq!(shell.run(undo)?, "good", "{origin:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_new_topic_keeps_records_until_each_group_has_committed_them() -> Result<()> {
    for origin in Origin::ALL {
        let shell = Shell::start(origin, "true").await?;
        shell.run("ctl topic create t --partitions=1 --keep-for=720h; ctl topic create t --keep-records=4")?;
        let offsets = || shell.run("ctl topic status t");

        // Without a group, it drops records only on request.
        shell.refuse("for n in $(seq 5); do ctl topic append t k $n; done", "--drop-unread")?;
        assert_eq!(offsets()?, "partition=0 first=0 end=4");
        shell.run("ctl topic create t --drop-unread; for n in 5 6; do ctl topic append t k $n; done")?;
        shell.run("ctl topic create t --drop-unread=false")?;
        assert_eq!(offsets()?, "partition=0 first=2 end=6");

        // One group has committed a record. The other has only chosen its start.
        shell.run("ctl topic consume t billing --count=1; ctl topic seek t audit 0 2")?;
        let errors = shell.refuse("ctl topic append t k 7", "\"audit\"")?;
        shell.follow(&errors)?;
        shell.refuse("ctl topic remove-group t audit", "no group")?;
        shell.run("ctl topic append t k 7")?;
        shell.refuse("ctl topic append t k 8", "\"billing\"")?;

        // Age alone neither drops an unread record nor stops a producer.
        shell.run("ctl topic create t --keep-records=5 --keep-for=1ms; ctl topic append t k 8; ctl topic trim t")?;
        assert_eq!(shell.run("ctl topic consume t billing --count=5 | cut -d= -f5 | xargs")?, "4 5 6 7 8");
        shell.run("ctl topic append t k 9")?;

        // The previous release shares the topic.
        shell.run("old topic append t k 10")?;
    }
    Ok(())
}

#[tokio::test]
async fn a_topic_with_chosen_limits_never_stops_producers() -> Result<()> {
    for origin in Origin::ALL {
        let setup = "ctl topic create t --partitions=1 --keep-records=9; ctl topic seek t billing 0 0";
        let shell = Shell::start(origin, setup).await?;
        shell.run("ctl topic create t --keep-records=4")?;
        shell.run("for n in 1 2 3; do ctl topic append t k $n; old topic append t k $n; done")?;
        assert_eq!(shell.run("ctl topic status t")?, "partition=0 first=2 end=6");
    }
    Ok(())
}

#[tokio::test]
async fn a_consumer_prints_into_a_file_but_into_a_pipe_only_on_request() -> Result<()> {
    for origin in Origin::ALL {
        let shell = Shell::start(origin, "ctl topic create t --partitions=1; ctl topic append t k first").await?;
        shell.refuse("ctl topic consume t g | cat", "--at-most-once")?;
        assert_eq!(shell.run("ctl topic status t g")?, "partition=0 first=0 end=1 lag=1");

        // These consumers run until they get a signal.
        let until_printed = "until grep -qs first out; do sleep 0.05; done; kill $(cat pid); wait; cat out; rm out";
        let consume = format!("sh -c 'echo $$ >pid; exec \"$@\"' sh '{}'", conclavectl()?.display());
        for rest in ["a >out", "b --at-most-once | cat >out"] {
            let endpoint = &shell.cluster.urls()[0];
            let printed =
                shell.run(&format!("{consume} --endpoints={endpoint} topic consume t {rest} & {until_printed}"))?;
            assert_eq!(printed, "partition=0 offset=0 key=k value=first");
        }
    }
    Ok(())
}
