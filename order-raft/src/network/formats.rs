//! The wire formats of Raft's requests and responses. [`crate::raft::formats`] explains why we do not send openraft's
//! own types. The order of the fields and variants is part of each format.

use anyhow::Result;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};

use crate::raft::{
    formats::{EntryFormat, HasFormat, LogIdFormat, VoteFormat},
    types::{Entry, LogId, RaftId, TypeConfig, Vote},
};

/// Log entries from the leader. Without entries, this is a heartbeat.
#[derive(Serialize, Deserialize)]
pub struct AppendRequestFormat {
    /// The leader and its term.
    vote: VoteFormat,
    /// The entry just before `entries`, which the follower must have. `None` at the start of the log.
    previous: Option<LogIdFormat>,
    entries: Vec<EntryFormat>,
    /// The last committed entry, if the leader reports it with this request.
    committed: Option<LogIdFormat>,
}

impl HasFormat for AppendEntriesRequest<TypeConfig> {
    type Format = AppendRequestFormat;

    fn to_format(&self) -> AppendRequestFormat {
        AppendRequestFormat {
            vote: self.vote.to_format(),
            previous: self.prev_log_id.to_format(),
            entries: self.entries.iter().map(Entry::to_format).collect(),
            committed: self.leader_commit.to_format(),
        }
    }

    fn from_format(format: AppendRequestFormat) -> Result<Self> {
        Ok(Self {
            vote: Vote::from_format(format.vote)?,
            prev_log_id: Option::from_format(format.previous)?,
            entries: format.entries.into_iter().map(Entry::from_format).collect::<Result<_>>()?,
            leader_commit: Option::from_format(format.committed)?,
        })
    }
}

/// A follower's response to log entries or to a heartbeat.
#[derive(Serialize, Deserialize)]
pub enum AppendResponseFormat {
    /// The follower has stored all entries of the request, so its log matches the leader's up to this entry.
    Stored(Option<LogIdFormat>),
    /// The follower is missing the request's previous entry.
    Conflict {
        previous: LogIdFormat,
        /// A few entries of the follower's log, including its last one. They show the leader where to continue.
        hint: Option<Vec<LogIdFormat>>,
    },
    /// The follower has this higher vote, so the sender no longer leads.
    HigherVote(VoteFormat),
}

impl HasFormat for AppendResult<TypeConfig> {
    type Format = AppendResponseFormat;

    fn to_format(&self) -> AppendResponseFormat {
        match self {
            Ok(matched) => AppendResponseFormat::Stored(matched.to_format()),
            Err(AppendError::Conflict { log_id, hint }) => {
                AppendResponseFormat::Conflict { previous: log_id.to_format(), hint: hint.to_format() }
            }
            Err(AppendError::HigherVote(vote)) => AppendResponseFormat::HigherVote(vote.to_format()),
        }
    }

    fn from_format(format: AppendResponseFormat) -> Result<Self> {
        Ok(match format {
            AppendResponseFormat::Stored(matched) => Ok(Option::from_format(matched)?),
            AppendResponseFormat::Conflict { previous, hint } => {
                Err(AppendError::Conflict { log_id: LogId::from_format(previous)?, hint: Option::from_format(hint)? })
            }
            AppendResponseFormat::HigherVote(vote) => Err(AppendError::HigherVote(Vote::from_format(vote)?)),
        })
    }
}

impl HasFormat for ConflictHint<TypeConfig> {
    type Format = Vec<LogIdFormat>;

    fn to_format(&self) -> Vec<LogIdFormat> {
        self.log_ids.iter().map(LogId::to_format).collect()
    }

    fn from_format(format: Vec<LogIdFormat>) -> Result<Self> {
        Ok(Self::new(format.into_iter().map(LogId::from_format).collect::<Result<_>>()?))
    }
}

/// A candidate's request for a vote or a pre-vote.
#[derive(Serialize, Deserialize)]
pub struct VoteRequestFormat {
    /// The candidate and its term.
    vote: VoteFormat,
    /// The end of the candidate's log.
    last_log_id: Option<LogIdFormat>,
    /// In a leadership transfer, the old leader and its term. A voter that follows this leader takes part in the
    /// election even if it has just heard from it.
    transfer_from: Option<VoteFormat>,
}

impl HasFormat for VoteRequest<TypeConfig> {
    type Format = VoteRequestFormat;

    fn to_format(&self) -> VoteRequestFormat {
        VoteRequestFormat {
            vote: self.vote.to_format(),
            last_log_id: self.last_log_id.to_format(),
            transfer_from: self.leadership_transfer_from.to_format(),
        }
    }

    fn from_format(format: VoteRequestFormat) -> Result<Self> {
        Ok(Self {
            vote: Vote::from_format(format.vote)?,
            last_log_id: Option::from_format(format.last_log_id)?,
            leadership_transfer_from: Option::from_format(format.transfer_from)?,
        })
    }
}

/// A voter's response to a candidate.
#[derive(Serialize, Deserialize)]
pub struct VoteResponseFormat {
    /// The voter's vote after it has handled the request.
    vote: VoteFormat,
    is_granted: bool,
    /// The end of the voter's log.
    last_log_id: Option<LogIdFormat>,
}

impl HasFormat for VoteResponse<TypeConfig> {
    type Format = VoteResponseFormat;

    fn to_format(&self) -> VoteResponseFormat {
        VoteResponseFormat {
            vote: self.vote.to_format(),
            is_granted: self.vote_granted,
            last_log_id: self.last_log_id.to_format(),
        }
    }

    fn from_format(format: VoteResponseFormat) -> Result<Self> {
        Ok(Self::new(Vote::from_format(format.vote)?, Option::from_format(format.last_log_id)?, format.is_granted))
    }
}

/// A leader's announcement of its successor.
#[derive(Serialize, Deserialize)]
pub struct TransferRequestFormat {
    /// The leader and its term.
    vote: VoteFormat,
    successor: RaftId,
    /// The end of the leader's log. The successor must have stored this entry before it starts its election.
    last_log_id: Option<LogIdFormat>,
}

impl HasFormat for TransferLeaderRequest<TypeConfig> {
    type Format = TransferRequestFormat;

    fn to_format(&self) -> TransferRequestFormat {
        TransferRequestFormat {
            vote: self.from_leader().to_format(),
            successor: *self.to_node_id(),
            last_log_id: self.last_log_id().map(HasFormat::to_format),
        }
    }

    fn from_format(format: TransferRequestFormat) -> Result<Self> {
        Ok(Self::new(Vote::from_format(format.vote)?, format.successor, Option::from_format(format.last_log_id)?))
    }
}

/// A replica's response to a leadership transfer request.
#[derive(Serialize, Deserialize)]
pub enum TransferResponseFormat {
    Accepted,
    /// The replica's vote no longer matches the one in the request.
    VoteChanged {
        expected: VoteFormat,
        actual: VoteFormat,
    },
    /// The successor has not stored the leader's whole log.
    LogIncomplete {
        expected: Option<LogIdFormat>,
        actual: Option<LogIdFormat>,
    },
}

impl HasFormat for TransferLeaderResponse<TypeConfig> {
    type Format = TransferResponseFormat;

    fn to_format(&self) -> TransferResponseFormat {
        match self {
            Ok(()) => TransferResponseFormat::Accepted,
            Err(TransferLeaderError::VoteChanged { expected, actual }) => {
                TransferResponseFormat::VoteChanged { expected: expected.to_format(), actual: actual.to_format() }
            }
            Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
                TransferResponseFormat::LogIncomplete { expected: expected.to_format(), actual: actual.to_format() }
            }
        }
    }

    fn from_format(format: TransferResponseFormat) -> Result<Self> {
        Ok(match format {
            TransferResponseFormat::Accepted => Ok(()),
            TransferResponseFormat::VoteChanged { expected, actual } => Err(TransferLeaderError::VoteChanged {
                expected: Vote::from_format(expected)?,
                actual: Vote::from_format(actual)?,
            }),
            TransferResponseFormat::LogIncomplete { expected, actual } => Err(TransferLeaderError::LogNotFlushed {
                expected: Option::from_format(expected)?,
                actual: Option::from_format(actual)?,
            }),
        })
    }
}

/// A follower responds to a snapshot with its own vote, from which the sender learns whether it still leads.
impl HasFormat for SnapshotResponse<TypeConfig> {
    type Format = VoteFormat;

    fn to_format(&self) -> VoteFormat {
        self.vote.to_format()
    }

    fn from_format(format: VoteFormat) -> Result<Self> {
        Ok(Self::new(Vote::from_format(format)?))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use bazaar_shop::codec;
    use bytes::Bytes;
    use openraft::{EntryPayload, Membership};

    use super::*;
    use crate::raft::types::{LogCommand, Member};

    fn bytes(value: &impl HasFormat) -> Vec<u8> {
        codec::encode(&value.to_format())
    }

    /// A round trip would still work after fields or variants are reordered. Old replicas and files would not.
    #[test]
    fn the_bytes_of_votes_entries_and_their_messages_stay_the_same() {
        let id = RaftId { replica: 3, incarnation: 4 };
        let vote = Vote::new_committed(7, id);
        let log_id = LogId::new_term_index(6, 9);
        let member = Member { peers: "p".into(), service: "s".into(), admin: "a".into() };
        let membership = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, member)])).unwrap();
        let command = LogCommand { bytes: Bytes::from_static(&[42]), context: None };
        let payloads = [EntryPayload::Blank, EntryPayload::Normal(command), EntryPayload::Membership(membership)];
        let entries = payloads.into_iter().map(|payload| Entry { log_id, payload }).collect();
        let append =
            AppendEntriesRequest::<TypeConfig> { vote, prev_log_id: Some(log_id), entries, leader_commit: None };
        let parts: [&[u8]; 5] = [
            &[1, 7, 3, 4, 1, 1, 6, 9, 3],
            &[6, 9, 0],
            &[6, 9, 1, 1, 42],
            &[6, 9, 2, 1, 1, 3, 4, 1, 3, 4, 1, b'p', 1, b's', 1, b'a'],
            &[0],
        ];
        assert_eq!(bytes(&append), parts.concat());

        type Response = AppendResult<TypeConfig>;
        let conflict =
            AppendError::Conflict { log_id, hint: Some(ConflictHint::new(vec![LogId::new_term_index(5, 8)])) };
        assert_eq!(bytes(&Response::Ok(Some(log_id))), [1, 0, 1, 6, 9]);
        assert_eq!(bytes(&Response::Err(conflict)), [1, 1, 6, 9, 1, 1, 5, 8]);
        assert_eq!(bytes(&Response::Err(AppendError::HigherVote(vote))), [1, 2, 7, 3, 4, 1]);

        let asked = VoteRequest::<TypeConfig> { vote, last_log_id: Some(log_id), leadership_transfer_from: Some(vote) };
        assert_eq!(bytes(&asked), [1, 7, 3, 4, 1, 1, 6, 9, 1, 7, 3, 4, 1]);
        assert_eq!(bytes(&VoteResponse::<TypeConfig>::new(vote, Some(log_id), false)), [1, 7, 3, 4, 1, 0, 1, 6, 9]);
        let transfer = TransferLeaderRequest::<TypeConfig>::new(vote, RaftId::initial(2), Some(log_id));
        assert_eq!(bytes(&transfer), [1, 7, 3, 4, 1, 2, 0, 1, 6, 9]);
    }
}
