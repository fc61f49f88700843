//! The instances of a service, in chunks that its snapshots share. A change copies one chunk instead of the whole list.

use std::sync::Arc;

use crate::Instance;

/// A longer chunk is split in half.
const MAX_CHUNK_INSTANCES: usize = 128;

type Chunk = Arc<Vec<Arc<Instance>>>;

/// No chunk is empty. The methods that search need the instances of one spelling, which are sorted by suffix.
#[derive(Clone, Default)]
pub(super) struct Chunks(Vec<Chunk>);

impl Chunks {
    pub(super) fn from_vec(instances: Vec<Arc<Instance>>) -> Self {
        Self(if instances.is_empty() { Vec::new() } else { vec![Arc::new(instances)] })
    }

    pub(super) fn concat<'a>(lists: impl Iterator<Item = &'a Self>) -> Self {
        Self(lists.flat_map(|list| &list.0).cloned().collect())
    }

    pub(super) fn len(&self) -> usize {
        self.0.iter().map(|chunk| chunk.len()).sum()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Instance>> {
        self.0.iter().flat_map(|chunk| chunk.iter())
    }

    /// All instances, if they are in one chunk.
    pub(super) fn as_slice(&self) -> Option<&[Arc<Instance>]> {
        match &self.0[..] {
            [only] => Some(only),
            _ => None,
        }
    }

    /// The position of the chunk in which `suffix` belongs.
    fn position(&self, suffix: &str) -> usize {
        self.0.partition_point(|chunk| *chunk[0].suffix <= *suffix).saturating_sub(1)
    }

    pub(super) fn get(&self, suffix: &str) -> Option<&Arc<Instance>> {
        let chunk = self.0.get(self.position(suffix))?;
        search(chunk, suffix).ok().map(|at| &chunk[at])
    }

    /// Adds or replaces the instance with this suffix. `None` removes it.
    pub(super) fn set(&mut self, suffix: &str, instance: Option<Arc<Instance>>) {
        let position = self.position(suffix);
        let Some(chunk) = self.0.get_mut(position) else {
            *self = Self::from_vec(Vec::from_iter(instance));
            return;
        };

        let chunk = Arc::make_mut(chunk);
        let replaced = search(chunk, suffix).map_or_else(|at| at..at, |at| at..at + 1);
        chunk.splice(replaced, instance);

        if chunk.is_empty() {
            self.0.remove(position);
        } else if chunk.len() > MAX_CHUNK_INSTANCES {
            let upper = chunk.split_off(chunk.len() / 2);
            chunk.shrink_to_fit();
            self.0.insert(position + 1, Arc::new(upper));
        }
    }

    /// The instances of the chunks that `other` does not share.
    pub(super) fn unshared_with<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a Arc<Instance>> {
        let is_shared = move |chunk: &Chunk| {
            other.0.get(other.position(&chunk[0].suffix)).is_some_and(|theirs| Arc::ptr_eq(theirs, chunk))
        };
        self.0.iter().filter(move |chunk| !is_shared(chunk)).flat_map(|chunk| chunk.iter())
    }
}

fn search(chunk: &[Arc<Instance>], suffix: &str) -> Result<usize, usize> {
    chunk.binary_search_by(|instance| (*instance.suffix).cmp(suffix))
}
