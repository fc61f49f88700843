//! `topic`: creates topics, appends records and consumes them.

use conclave_client::{
    store::MAX_BATCH,
    topic::{Record, Topic, TopicOptions},
};

use super::{
    RecipeContext, bytes, duration_argument, each_batch,
    running::{retry_until_stopped, run_in_session},
    show, text,
};
use crate::{cli::recipes::Topic as Command, failure::Failure, supervisor::Stop};

const CONSUMER_SESSION_TTL_S: i64 = 10;

pub(super) async fn run(context: &RecipeContext, command: Command) -> Result<(), Failure> {
    let open = async |name: String| Topic::open(&context.client, &name).await;
    match command {
        Command::Create { name, partitions, keep_records, keep_bytes, keep_for } => {
            let keep_ms = keep_for.map(|time| time.as_millis().try_into().unwrap_or(u64::MAX));
            let apply_flags = |options: &mut TopicOptions| {
                options.partitions = partitions.unwrap_or(options.partitions);
                options.keep_records = keep_records.unwrap_or(options.keep_records);
                options.keep_bytes = keep_bytes.unwrap_or(options.keep_bytes);
                options.keep_ms = keep_ms.unwrap_or(options.keep_ms);
            };
            let options = Topic::configure(&context.client, &name, apply_flags).await?.options();
            eprintln!(
                "The topic now has --partitions={} --keep-records={} --keep-bytes={} --keep-for={}",
                options.partitions,
                options.keep_records,
                options.keep_bytes,
                duration_argument(options.keep_ms)
            );
        }
        Command::Append { name, record_key, value } => {
            let topic = open(name).await?;
            let key = bytes(record_key);
            let partition = topic.partition_of(&key);
            each_batch(value, async |values| {
                let records: Vec<_> = values.into_iter().map(|value| Record::new(key.clone(), value)).collect();
                let first = topic.append(partition, &records).await?;
                (first..)
                    .take(records.len())
                    .try_for_each(|offset| show!(context, partition = partition, offset = offset))
            })
            .await?;
        }
        Command::Consume { name, group, count } => consume(context, &open(name).await?, &group, count).await?,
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
        Command::Seek { name, group, partition, offset } => open(name).await?.seek(&group, partition, offset).await?,
        Command::Trim { name } => open(name).await?.trim().await?,
    }
    Ok(())
}

async fn consume(context: &RecipeContext, topic: &Topic, group: &str, count: Option<u64>) -> Result<(), Failure> {
    run_in_session(context, CONSUMER_SESSION_TTL_S, count, Stop::new()?, async |holder, stop, remaining| {
        let mut consumer =
            topic.consumer(holder.session(), group, &format!("conclavectl-{}", std::process::id())).await?;
        while *remaining > 0 {
            let max = usize::try_from(*remaining).unwrap_or(MAX_BATCH).min(MAX_BATCH);
            let Some(batch) =
                retry_until_stopped(&context.invocation.config, stop, async || consumer.poll(max).await).await?
            else {
                break;
            };
            for (offset, Record { key, value }) in (batch.offset..).zip(&batch.records) {
                show!(
                    context,
                    partition = batch.partition.number(),
                    offset = offset,
                    key = text(key),
                    value = text(value)
                )?;
            }
            *remaining -= batch.records.len() as u64;
            batch.commit().await?;
        }
        Ok(())
    })
    .await
}
