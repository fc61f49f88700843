//! `ring`: plans a hash ring, and records the moves of its slots.

use conclave_client::{
    Error,
    placement::{Ring, slot_of},
};

use super::{RecipeContext, bytes, show};
use crate::{cli::recipes::Ring as Command, failure::Failure};

pub(super) async fn run(context: &RecipeContext, command: Command) -> Result<(), Failure> {
    let open = async |name: String| Ring::open(&context.client, &name).await;
    let moves = match command {
        Command::Create { name, slots } => return Ok(Ring::declare(&context.client, &name, slots).await.map(drop)?),
        Command::Plan { name, nodes, dry_run } => {
            let ring = open(name).await?;
            let nodes = nodes.into_iter().collect();
            if dry_run { ring.placement().await?.planned(&nodes).moves() } else { ring.plan(&nodes).await? }
        }
        Command::Moves { name } => open(name).await?.placement().await?.moves(),
        Command::Moved { name, slot, node } => {
            let ring = open(name).await?;
            let planned =
                ring.placement().await?.moves().into_iter().find(|pending| pending.slot == slot && pending.to == node);
            let planned = planned.ok_or_else(|| Error::NoSuch(format!("move of slot {slot} to {node}")))?;
            return Ok(ring.moved(&[planned]).await?);
        }
        Command::Owner { name, placed } => {
            let ring = open(name).await?;
            let key = bytes(placed);
            let placement = ring.placement().await?;
            return show!(context, slot = slot_of(&key, ring.slots()), owner = placement.owner(&key));
        }
    };
    moves.iter().try_for_each(|pending| show!(context, slot = pending.slot, from = pending.from, to = pending.to))
}
