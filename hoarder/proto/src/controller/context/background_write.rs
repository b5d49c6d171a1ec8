//! Rate-limits registry writes that no caller waits for: one at a time, and with a delay after a failure.

use crate::Moment;

#[derive(Debug, Default)]
pub(crate) struct BackgroundWrite {
    token: Option<u64>,
    not_before: Moment,
}

impl BackgroundWrite {
    pub(crate) fn may_start(&self, now: Moment) -> bool {
        self.token.is_none() && now >= self.not_before
    }

    pub(crate) fn started(&mut self, token: u64) {
        self.token = Some(token);
    }

    /// Ends the write in progress if `token` identifies it. The next write may start at `not_before`.
    pub(crate) fn ended(&mut self, token: u64, not_before: Moment) {
        if self.token.take_if(|own| *own == token).is_some() {
            self.not_before = not_before;
        }
    }
}
