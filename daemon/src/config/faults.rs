//! Collects invalid settings, so that all are reported together.

use std::fmt::Display;
use std::str::FromStr;

use thiserror::Error;

use super::setting::Setting;

/// One invalid setting.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{key} = {value}: {problem}")]
pub struct Fault {
    /// The key, as in the file.
    pub key: &'static str,
    /// The value, or a placeholder if it is secret.
    pub value: String,
    /// Why the value is invalid and what is expected.
    pub problem: String,
}

/// All invalid settings of a configuration.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{}", .0.iter().map(Fault::to_string).collect::<Vec<_>>().join("; "))]
pub struct ConfigError(pub Vec<Fault>);

#[derive(Default)]
pub(super) struct Faults(Vec<Fault>);

impl Faults {
    pub(super) fn add<T>(
        &mut self,
        setting: &Setting<T>,
        value: impl Display,
        problem: impl Display,
    ) {
        self.add_key(setting.spec.key, value, problem);
    }

    pub(super) fn add_key(
        &mut self,
        key: &'static str,
        value: impl Display,
        problem: impl Display,
    ) {
        self.0.push(Fault {
            key,
            value: value.to_string(),
            problem: problem.to_string(),
        });
    }

    pub(super) fn parse<T: FromStr<Err: Display>, S>(
        &mut self,
        setting: &Setting<S>,
        text: &str,
        wanted: &str,
    ) -> Option<T> {
        text.parse()
            .map_err(|error| self.add(setting, format!("{text:?}"), format!("{wanted} ({error})")))
            .ok()
    }

    pub(super) fn parse_all<T: FromStr<Err: Display>, C: FromIterator<T>>(
        &mut self,
        setting: &Setting<Vec<String>>,
        wanted: &str,
    ) -> C {
        setting
            .get()
            .iter()
            .filter_map(|text| self.parse(setting, text, wanted))
            .collect()
    }

    /// Reads a number and checks its declared range.
    pub(super) fn number(&mut self, setting: &Setting<u64>) -> u64 {
        self.within(setting, 0, u64::MAX)
    }

    /// As [`Self::number`], with further bounds that depend on other settings.
    pub(super) fn within(&mut self, setting: &Setting<u64>, low: u64, high: u64) -> u64 {
        let (low, high) = setting.spec.range.as_ref().map_or((low, high), |range| {
            (low.max(*range.start()), high.min(*range.end()))
        });
        let number = setting.get();
        if !(low..=high).contains(&number) {
            self.add(setting, number, format!("must be from {low} to {high}"));
        }
        number
    }

    /// As [`Self::within`], for a setting without a fixed default.
    pub(super) fn optional(&mut self, setting: &Setting<u64>, low: u64, high: u64) -> Option<u64> {
        setting.given.map(|_| self.within(setting, low, high))
    }

    pub(super) fn count(&mut self, setting: &Setting<u64>) -> usize {
        usize::try_from(self.number(setting)).unwrap_or(usize::MAX)
    }

    pub(super) fn finish(self) -> Result<(), ConfigError> {
        if self.0.is_empty() {
            Ok(())
        } else {
            Err(ConfigError(self.0))
        }
    }
}
