//! The cells of the matrix: every link, in every direction, with every fault.

use anyhow::Result;

use super::next;
use crate::{
    Cluster, Name,
    faults::{
        network::{Direction, OBSERVER},
        shaper::LinkFault,
    },
};

pub(super) const FAULTS: [(&str, LinkFault); 5] = [
    ("silent", LinkFault::Silent),
    ("delayed", LinkFault::DELAYED),
    ("narrow", LinkFault::NARROW),
    ("small-mtu", LinkFault::SMALL_MTU),
    ("flapping", LinkFault::FLAPPING),
];

/// A process, by its role when the fault begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    Leader,
    Follower,
    OtherFollower,
    Catalog,
    Frontend,
}

impl Part {
    fn process(self, leader: u64) -> Name {
        match self {
            Self::Leader => Name::Replica(leader),
            Self::Follower => Name::Replica(next(leader)),
            Self::OtherFollower => Name::Replica(next(next(leader))),
            Self::Catalog => Name::Catalog,
            Self::Frontend => Name::Frontend(2),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Links {
    Between(Part, Part),
    /// From a part to all other processes.
    AllOf(Part),
    /// From the clients to a frontend.
    Clients,
}

const LINKS: [(&str, Links); 12] = [
    ("leader-follower", Links::Between(Part::Leader, Part::Follower)),
    ("follower-follower", Links::Between(Part::Follower, Part::OtherFollower)),
    ("frontend-leader", Links::Between(Part::Frontend, Part::Leader)),
    ("frontend-follower", Links::Between(Part::Frontend, Part::Follower)),
    ("frontend-catalog", Links::Between(Part::Frontend, Part::Catalog)),
    ("catalog-leader", Links::Between(Part::Catalog, Part::Leader)),
    ("catalog-follower", Links::Between(Part::Catalog, Part::Follower)),
    ("client-frontend", Links::Clients),
    ("leader-all", Links::AllOf(Part::Leader)),
    ("follower-all", Links::AllOf(Part::Follower)),
    ("catalog-all", Links::AllOf(Part::Catalog)),
    ("frontend-all", Links::AllOf(Part::Frontend)),
];

#[derive(Debug)]
pub(super) struct Cell {
    /// The heading of its row, such as `leader → follower`.
    pub(super) row: String,
    links: Links,
    direction: Direction,
    pub(super) fault: LinkFault,
}

impl Cell {
    /// All cells, row by row, with names such as `leader-follower/out/silent`.
    pub(super) fn all() -> Vec<(String, Self)> {
        let directions =
            [("out", " → ", Direction::Out), ("in", " ← ", Direction::In), ("both", " ↔ ", Direction::Both)];
        let mut cells = Vec::new();
        for (ends, links) in LINKS {
            for (way, arrow, direction) in directions {
                for (name, fault) in FAULTS {
                    let row = ends.replace('-', arrow);
                    cells.push((format!("{ends}/{way}/{name}"), Self { row, links, direction, fault }));
                }
            }
        }
        cells
    }

    /// Whether the link is between processes. The cluster cannot know about the links of its clients.
    pub(super) fn is_internal(&self) -> bool {
        self.links != Links::Clients
    }

    /// Starts the fault. Returns the faulty part, or both ends of the faulty link.
    pub(super) async fn inject(&self, cluster: &Cluster) -> Result<Vec<Name>> {
        let leader = cluster.leader().await?;
        let network = cluster.network()?;
        match self.links {
            Links::Between(one, other) => {
                let ends = vec![one.process(leader), other.process(leader)];
                network.disturb(&ends[..1], self.direction, &ends[1..], self.fault)?;
                Ok(ends)
            }
            Links::AllOf(part) => {
                network.disturb_all(part.process(leader), self.direction, self.fault)?;
                Ok(vec![part.process(leader)])
            }
            Links::Clients => {
                let frontend = Part::Frontend.process(leader);
                network.disturb_hosts(&[OBSERVER], self.direction, &[Cluster::host(frontend)], self.fault)?;
                Ok(vec![frontend])
            }
        }
    }
}
