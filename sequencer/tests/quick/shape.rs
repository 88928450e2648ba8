//! Random trees: their positions, the shards of each position, and the colors of each shard.

use flexlog_protocol::{Color, Position};

/// The most positions and shards of a tree, so that a script reaches all of them.
const MAX_POSITIONS: usize = 10;
const MAX_SHARDS: usize = 6;
/// The most shards of a wide color.
const MAX_WIDTH: usize = 4;

/// The input from which a tree is generated.
#[derive(Clone, Debug)]
pub enum Seed {
    /// A root with one shard of three members, two narrow colors, and short epochs.
    OneShard,
    /// One byte for the height and the view sizes, then bytes that choose the branching.
    Tree(u8, Vec<u8>),
}

#[derive(Default)]
pub struct TreeNode {
    pub parent: Option<usize>,
    pub children: Vec<usize>,
    pub shards: Vec<usize>,
}

pub struct Shape {
    /// By position: the root is 0.
    pub nodes: Vec<TreeNode>,
    /// By shard: its position, and its colors, which that position and its ancestors own.
    pub shards: Vec<(usize, Vec<Color>)>,
    /// By position: the number of members of each of its shards.
    pub members: Vec<usize>,
    /// The most numbers of a color in one epoch.
    pub epoch_limit: u32,
    /// The most records staged without a number. Their request must fit into an epoch, in a tree even if it was
    /// repeated many times for children that were replaced.
    pub open_records: u32,
}

impl Shape {
    pub fn new(seed: &Seed) -> Self {
        let Seed::Tree(size, bytes) = seed else {
            let nodes = vec![TreeNode { shards: vec![0], ..TreeNode::default() }];
            let shards = vec![(0, vec![Color(0), Color(1)])];
            return Self { nodes, shards, members: vec![3], epoch_limit: 24, open_records: 24 };
        };
        let mut shape = Self { nodes: vec![], shards: vec![], members: vec![], epoch_limit: 64, open_records: 8 };
        let mut bytes = bytes.iter().copied().cycle();
        shape.grow(None, usize::from(size % 5) + 1, &mut || bytes.next().unwrap_or_default());
        shape.members = (0..shape.nodes.len()).map(|position| 1 + (usize::from(size / 5) + position) % 2).collect();
        shape.assign_colors();
        shape
    }

    fn grow(&mut self, parent: Option<usize>, height: usize, next: &mut impl FnMut() -> u8) {
        let me = self.nodes.len();
        self.nodes.push(TreeNode { parent, ..TreeNode::default() });
        if let Some(parent) = parent {
            self.nodes[parent].children.push(me);
        }
        let byte = next();
        let fan_out = if height == 1 { 0 } else { usize::from(byte % 3) + 1 };
        // The first child always exists, and always reaches the full height.
        for child in 0..fan_out {
            if child == 0 || self.nodes.len() + height < MAX_POSITIONS {
                self.grow(Some(me), height - 1, next);
            }
        }
        let shards = if height == 1 { 1 + usize::from(byte % 2) } else { usize::from(byte / 64 == 3) };
        for shard in 0..shards {
            let needed = shard == 0 && height == 1;
            if needed || self.shards.len() < MAX_SHARDS {
                self.nodes[me].shards.push(self.shards.len());
                self.shards.push((me, Vec::new()));
            }
        }
    }

    /// The positions above a shard, its own first.
    fn above(&self, shard: usize) -> Vec<usize> {
        std::iter::successors(Some(self.shards[shard].0), |at| self.nodes[*at].parent).collect()
    }

    /// Each shard has a narrow color of every position above it; each position has a wide color on the shards below.
    fn assign_colors(&mut self) {
        let owned = |owner: usize, wide: bool, serial: usize| Color::new(Position(owner as u32), wide, serial as u64);
        let mut width = vec![0; self.nodes.len()];
        for shard in 0..self.shards.len() {
            for owner in self.above(shard) {
                self.shards[shard].1.extend(owned(owner, false, shard + 1));
                width[owner] += 1;
                if width[owner] <= MAX_WIDTH {
                    self.shards[shard].1.extend(owned(owner, true, 100));
                }
            }
        }
    }
}
