//! What operators see and set: four-letter words and settings.

use std::{collections::BTreeSet, fs, process::Command};

use anyhow::{Result, ensure};
use conclave_tests::{
    client::Client,
    process::{conclavectl, run_to_end},
    zookeeper::{Ensemble, LIGHT_JVM, Session, four_letter_word, request, start_member},
};
use conclave_wire::etcdserverpb::{self as pb, AlarmType, alarm_request::AlarmAction};
use conclave_zookeeper::codec::Opcode;

/// Returns the distinct lines after the version, without their numbers.
fn shapes(text: &str) -> BTreeSet<String> {
    text.lines().skip(1).map(|line| line.replace(|c: char| c.is_ascii_digit() || c == '.', "")).collect()
}

#[tokio::test]
async fn a_member_with_the_flags_of_a_zoo_cfg_reports_like_its_server() -> Result<()> {
    let ensemble = Ensemble::start(1, LIGHT_JVM).await?;
    let settings = fs::read_to_string(ensemble.data_dir(0).join("zoo.cfg"))?;
    let file = ensemble.data_dir(0).join("windows.cfg");
    fs::write(&file, format!("\u{feff}{}", settings.replace('\n', "\r\n# note\r\n").replace('=', " = ")))?;
    let mut translate = Command::new(conclavectl()?);
    translate.args(["zookeeper", "config"]).arg(file);
    let printed = run_to_end(translate)?.stdout;
    ensure!(printed.starts_with(&format!("--listen-zookeeper-urls=zk://{}\n", ensemble.addresses[0])), "{printed}");
    let flags: Vec<_> = printed.lines().skip(1).filter(|line| !line.starts_with('#')).collect();
    let (_server, address) = start_member(&flags).await?;

    let mut sessions = Vec::new();
    for address in [address, ensemble.addresses[0]].repeat(2) {
        sessions.push(Session::open(address).await?);
    }
    assert_eq!(sessions[0].timeout_ms, sessions[1].timeout_ms);

    let both = |word| anyhow::Ok((four_letter_word(address, word)?, four_letter_word(ensemble.addresses[0], word)?));
    let (ours, theirs) = both("stat")?;
    assert_eq!(shapes(&ours), shapes(&theirs));
    assert_eq!(ours.matches("queued=").count(), 3, "{ours}");
    let (ours, theirs) = both("mntr")?;
    // Only ZooKeeper before 3.6 counts slow syncs, and a standalone server has no quorum.
    assert_eq!(
        Vec::from_iter(shapes(&ours).difference(&shapes(&theirs))),
        ["zk_fsync_threshold_exceed_count\t", "zk_nospace_alarm\t", "zk_quorum_size\t"]
    );

    sessions[0].succeed(&request::empty(Opcode::Ping)).await?;
    for (word, count) in [("crst", "recved=1,sent=1"), ("srst", "Received: 1\n")] {
        assert!(four_letter_word(address, "stat")?.contains(count));
        let (ours, theirs) = both(word)?;
        assert_eq!(ours, theirs);
        assert!(!four_letter_word(address, "stat")?.contains(count));
    }
    Ok(())
}

#[tokio::test]
async fn probes_report_alarms() -> Result<()> {
    let (server, address) = start_member(&["--zookeeper-commands=isro,mntr,gtmk"]).await?;
    server.wait_for_log("ignoring an unsupported word").await?;
    let mut maintenance = Client::connect(&server.url()).await?.maintenance;
    let own_id = maintenance.status(pb::StatusRequest {}).await?.into_inner().leader;

    for (alarm, member_id, mode, report) in [
        (AlarmType::Nospace, own_id, "ro", "zk_nospace_alarm\t1"),
        (AlarmType::Corrupt, 0, "null", "not currently serving"),
    ] {
        maintenance
            .alarm(pb::AlarmRequest { action: AlarmAction::Activate.into(), member_id, alarm: alarm.into() })
            .await?;
        assert_eq!(four_letter_word(address, "isro")?, mode);
        assert!(four_letter_word(address, "mntr")?.contains(report));
    }
    Ok(())
}
