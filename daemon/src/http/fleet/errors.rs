//! Maps fleet errors to problem documents.

use hoarder::controller::RegistryError;
use hoarder::{FleetError, Refusal};

use crate::problem::{Code, Problem, Whereabouts};

impl From<FleetError> for Problem {
    fn from(error: FleetError) -> Self {
        let detail = error.to_string();
        match error {
            FleetError::NoDatabase => Self::new(Code::DatabaseNotFound, detail),
            FleetError::Unconfirmed(unconfirmed) => {
                let holders = unconfirmed
                    .holders
                    .iter()
                    .map(ToString::to_string)
                    .collect();
                let took_ms = u64::try_from(unconfirmed.took.as_millis()).ok();
                let write = Whereabouts {
                    dot: unconfirmed.dot.map(|dot| dot.to_string()),
                    holders,
                    request: None,
                    took_ms,
                };
                Self::new(
                    Code::Unconfirmed,
                    format!("{detail}; the write is committed and will keep replicating"),
                )
                .with_write(write)
            }
            FleetError::NotEnoughHolders { .. } => Self::new(Code::NotEnoughHolders, detail),
            FleetError::Refused(refusal) => {
                let code = match refusal {
                    Refusal::Write(refusal) => return refusal.into(),
                    Refusal::Busy { .. } => Code::QueueFull,
                    Refusal::NotEnoughHolders { .. } => Code::NotEnoughHolders,
                    Refusal::MoreThanHolders { .. } | Refusal::Malformed { .. } => Code::BadRequest,
                    Refusal::Full { .. } => Code::HistoryFull,
                };
                Self::new(code, detail)
            }
            FleetError::NotReady => Self::new(Code::NotReady, detail),
            FleetError::Behind { .. } => Self::new(Code::NotCovered, detail),
            FleetError::Unknown { .. } => Self::new(Code::NoAnswer, detail),
            FleetError::Registry(error) => error.into(),
            FleetError::Closed | FleetError::CutShort { .. } => Self::new(Code::Closed, detail),
            FleetError::TooOld => Self::new(Code::TooOld, detail),
            FleetError::NoTime | FleetError::Durability { .. } => {
                Self::new(Code::BadRequest, detail)
            }
            FleetError::Options(_) | FleetError::Start { .. } | FleetError::Forgetful { .. } => {
                Self::new(Code::Internal, detail)
            }
        }
    }
}

impl From<RegistryError> for Problem {
    fn from(error: RegistryError) -> Self {
        let detail = error.to_string();
        match error {
            RegistryError::Exists => Self::new(Code::DatabaseExists, detail),
            RegistryError::TooMany => {
                Self::new(Code::TooManyDatabases, detail).with_limit(hoarder::limits::MAX_DATABASES)
            }
            RegistryError::NotThere => Self::new(Code::DatabaseNotFound, detail),
            RegistryError::Holders { .. } => {
                Self::new(Code::BadRequest, detail).with_limit(hoarder::limits::MAX_HOLDERS.into())
            }
            RegistryError::Members { members, .. } => {
                Self::new(Code::BadRequest, detail).with_limit(members)
            }
            RegistryError::Durability { holders, .. } => {
                Self::new(Code::BadRequest, detail).with_limit(holders.into())
            }
            RegistryError::Gone | RegistryError::Identity => Self::new(Code::BadRequest, detail),
            RegistryError::TooManyMembers => {
                Self::new(Code::BadRequest, detail).with_limit(hoarder::limits::MAX_MEMBERS)
            }
            RegistryError::NotReady | RegistryError::Away => Self::new(Code::NotReady, detail),
            RegistryError::Unconfirmed => Self::new(Code::RegistryUnconfirmed, detail),
            _ => Self::new(Code::NoAnswer, detail),
        }
    }
}
