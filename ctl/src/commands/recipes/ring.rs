//! `ring`: plans a hash ring, and records the moves of its slots.
//!
//! A ring hashes each key to one of a fixed number of *slots*, and its *placement* assigns the slots to the user's
//! nodes. `ring plan` sets the nodes, and prints the slots that must *move* to another node. The user copies each
//! slot's data and then runs `ring moved`, which makes the new node the slot's owner.

use std::collections::BTreeMap;

use conclave_client::{
    Error,
    placement::{Move, Ring, slot_of},
};

use super::{RecipeContext, show};
use crate::{
    arguments::bytes,
    cli::recipes::Ring as Command,
    failure::Failure,
    print::{escaped, notice},
};

const DEFAULT_SLOTS: u32 = 256;
const DEFAULT_WEIGHT: u32 = 1;

pub(super) async fn run(context: &RecipeContext, command: Command) -> Result<(), Failure> {
    let open = async |name: String| Ring::open(&context.client, &name).await;
    match command {
        Command::Create { name, slots } => {
            let ring = match (slots, open(name.clone()).await) {
                (None, Ok(ring)) => ring,
                _ => Ring::declare(&context.client, &name, slots.unwrap_or(DEFAULT_SLOTS)).await?,
            };
            notice(format_args!("The ring has --slots={}", ring.slots()));
            Ok(())
        }
        Command::Plan { name, nodes, dry_run } => {
            let ring = open(name).await?;
            let placement = ring.placement().await?;
            let nodes = with_weights(nodes, &placement.weights());
            if dry_run {
                return show_moves(context, &placement.planned(&nodes).moves());
            }

            let moves = ring.plan(&nodes).await?;
            let planned: Vec<_> = nodes.iter().map(|(node, weight)| format!("{node}={weight}")).collect();
            notice(format_args!("The ring now has {}", escaped(&planned.join(" "))));
            show_moves(context, &moves)
        }
        Command::Moves { name } => {
            let placement = open(name).await?.placement().await?;
            show_moves(context, &placement.moves())
        }
        Command::Moved { name, slot, node } => {
            let ring = open(name).await?;
            let planned =
                ring.placement().await?.moves().into_iter().find(|pending| pending.slot == slot && pending.to == node);
            let planned = planned.ok_or_else(|| Error::NoSuch(format!("move of slot {slot} to {node}")))?;
            ring.moved(&[planned]).await?;
            Ok(())
        }
        Command::Owner { name, placed } => {
            let ring = open(name).await?;
            let key = bytes(placed);
            let placement = ring.placement().await?;
            show!(context, slot = slot_of(&key, ring.slots()), owner = placement.owner(&key))
        }
    }
}

/// Fills in the absent weights. A node that was drained with the weight 0 is named again to bring it back.
fn with_weights(nodes: Vec<(String, Option<u32>)>, stored: &BTreeMap<String, u32>) -> BTreeMap<String, u32> {
    let fill = |(node, weight): (String, Option<u32>)| {
        let kept = stored.get(&node).copied().filter(|weight| *weight > 0);
        (node, weight.or(kept).unwrap_or(DEFAULT_WEIGHT))
    };
    nodes.into_iter().map(fill).collect()
}

fn show_moves(context: &RecipeContext, moves: &[Move]) -> Result<(), Failure> {
    moves.iter().try_for_each(|pending| show!(context, slot = pending.slot, from = pending.from, to = pending.to))
}
