//! `topic`: creates topics, appends records, and shows or moves the offsets of groups.

use std::ffi::OsString;

use bytes::Bytes;
use conclave_client::{
    Error,
    topic::{Record, Topic, TopicOptions},
};

use super::{RecipeContext, consume, duration_argument, each_batch, show};
use crate::{arguments::bytes, cli::recipes::Topic as Command, failure::Failure, print::shell_word};

pub(super) async fn run(context: &RecipeContext, command: Command) -> Result<(), Failure> {
    let open = async |name: String| Topic::open(&context.client, &name).await;
    match command {
        Command::Create { name, partitions, keep_records, keep_bytes, keep_for, drop_unread } => {
            let keep_ms = keep_for.map(|time| time.as_millis().try_into().unwrap_or(u64::MAX));
            let apply_flags = |options: &mut TopicOptions| {
                options.partitions = partitions.unwrap_or(options.partitions);
                options.keep_records = keep_records.unwrap_or(options.keep_records);
                options.keep_bytes = keep_bytes.unwrap_or(options.keep_bytes);
                options.keep_ms = keep_ms.unwrap_or(options.keep_ms);
                options.drop_unread = drop_unread;
            };
            let options = Topic::configure(&context.client, &name, apply_flags).await?.options();
            eprintln!(
                "The topic now has --partitions={} --keep-records={} --keep-bytes={} --keep-for={} --drop-unread={}",
                options.partitions,
                options.keep_records,
                options.keep_bytes,
                duration_argument(options.keep_ms),
                options.drop_unread == Some(true)
            );
        }
        Command::Append { name, record_key, value } => append(context, &name, bytes(record_key), value).await?,
        Command::Consume { name, group, retry_in, at_most_once, program } => {
            if !at_most_once {
                consume::refuse_pipe(&program)?;
            }
            consume::run(context, &name, &group, retry_in, &program).await?;
        }
        Command::Status { name, group } => {
            let topic = open(name).await?;
            let owners = match &group {
                Some(group) => topic.group(group)?.owners().await?,
                None => Vec::new(),
            };
            for (partition, progress) in topic.progress(group.as_deref().unwrap_or_default()).await?.iter().enumerate()
            {
                // `kept` holds the offsets of the retained records. A group without a commit starts at the oldest.
                let next_offset = progress.committed.unwrap_or(progress.kept.start);
                let lag = if group.is_some() { Some(progress.kept.end.saturating_sub(next_offset)) } else { None };
                let consumer = owners.get(partition).and_then(|owner| Some(&owner.as_ref()?.name));
                show!(
                    context,
                    partition = partition,
                    first = progress.kept.start,
                    end = progress.kept.end,
                    lag = lag,
                    consumer = consumer
                )?;
            }
        }
        Command::Seek { name, group, partition, offset } => {
            open(name).await?.seek(&group, partition, offset).await?;
            eprintln!("The group now continues at offset {offset} of partition {partition}");
        }
        Command::RemoveGroup { name, group } => open(name).await?.remove_group(&group).await?,
        Command::Trim { name } => open(name).await?.trim().await?,
    }
    Ok(())
}

async fn append(context: &RecipeContext, name: &str, key: Bytes, value: Option<OsString>) -> Result<(), Failure> {
    let topic = Topic::open(&context.client, name).await?;
    let partition = topic.partition_of(&key);
    each_batch(value, async |values| {
        let records: Vec<_> = values.into_iter().map(|value| Record::new(key.clone(), value)).collect();
        let first = topic.append(partition, &records).await.map_err(|error| append_failure(name, error))?;
        (first..).take(records.len()).try_for_each(|offset| show!(context, partition = partition, offset = offset))
    })
    .await
}

fn append_failure(topic: &str, error: Error) -> Failure {
    let group = match &error {
        Error::TopicFull { group, .. } if !group.is_empty() => group,
        _ => return error.into(),
    };
    let [topic, group] = [topic, group].map(|name| shell_word(name.as_bytes()));
    Failure::from(error).hint(format!(
        "Run the group's consumers, or raise the topic's limits. If the group is no longer needed, run \
         `conclavectl topic remove-group {topic} {group}`. Without any group, \
         a topic drops records only with --drop-unread."
    ))
}
