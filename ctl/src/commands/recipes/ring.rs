//! `ring`: plans a hash ring, and records the moves of its slots.
//!
//! A ring hashes each key to one of a fixed number of *slots*, and its *placement* assigns the slots to the user's
//! nodes. `ring plan` sets the nodes, and prints the slots that must *move* to another node. The user copies each
//! slot's data and then runs `ring moved`, which makes the new node the slot's owner.

use conclave_client::{
    Error,
    placement::{Move, Ring, slot_of},
};

use super::{RecipeContext, bytes, show};
use crate::{cli::recipes::Ring as Command, failure::Failure};

pub(super) async fn run(context: &RecipeContext, command: Command) -> Result<(), Failure> {
    let open = async |name: String| Ring::open(&context.client, &name).await;
    match command {
        Command::Create { name, slots } => {
            Ring::declare(&context.client, &name, slots).await?;
            Ok(())
        }
        Command::Plan { name, nodes, dry_run } => {
            let ring = open(name).await?;
            let nodes = nodes.into_iter().collect();
            let moves =
                if dry_run { ring.placement().await?.planned(&nodes).moves() } else { ring.plan(&nodes).await? };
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

fn show_moves(context: &RecipeContext, moves: &[Move]) -> Result<(), Failure> {
    moves.iter().try_for_each(|pending| show!(context, slot = pending.slot, from = pending.from, to = pending.to))
}
