//! Limits Yamux to one measurement of a connection's round-trip time, by which it sizes its windows.
//!
//! Yamux otherwise pings from both ends whenever a connection is used after 10 s, and has no setting for that. Those pings would be half of
//! an idle edge replica's traffic. So its second ping is discarded: while that ping is unanswered, Yamux keeps its last measurement and
//! sends no more.

/// A header is the version, the type, two bytes of flags, the stream id and the length.
pub(super) const HEADER_BYTES: usize = 12;
const DATA: u8 = 0;
const PING: u8 = 2;
const SYN: u8 = 1;

/// Tracks the frame boundaries in Yamux's output. This relies on Yamux starting a new write for each header.
#[derive(Debug, Default)]
pub(super) struct RttProbes {
    /// The bytes of the current frame that are still to be written.
    left: usize,
    has_probed: bool,
}

impl RttProbes {
    fn is_probe(&self, bytes: &[u8]) -> bool {
        self.left == 0
            && matches!(
                bytes.first_chunk::<HEADER_BYTES>(),
                Some([_, PING, 0, SYN, ..])
            )
    }

    /// Whether the bytes start with a repeated ping, which must be discarded.
    pub(super) fn is_surplus(&self, bytes: &[u8]) -> bool {
        self.has_probed && self.is_probe(bytes)
    }

    /// Records that the socket has taken the first `count` of these bytes.
    pub(super) fn written(&mut self, bytes: &[u8], count: usize) {
        self.has_probed |= self.is_probe(bytes);
        if self.left == 0 {
            self.left = match bytes.first_chunk::<HEADER_BYTES>() {
                Some(&[_, DATA, .., a, b, c, d]) => {
                    HEADER_BYTES + u32::from_be_bytes([a, b, c, d]) as usize
                }
                Some(_) => HEADER_BYTES,
                None => usize::MAX,
            };
        }
        // If a write ever crosses a frame boundary, the position is lost, so stop discarding pings.
        self.left = self.left.checked_sub(count).unwrap_or(usize::MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_pings_are_discarded_but_no_responses_or_data() {
        let header = |kind, flags| [0, kind, 0, flags, 0, 0, 0, 0, 0, 0, 0, 12];
        let ping = header(PING, SYN);
        let mut probes = RttProbes::default();
        for bytes in [ping, header(PING, 2), header(DATA, 0), ping] {
            assert!(!probes.is_surplus(&bytes));
            probes.written(&bytes, 5);
            probes.written(&bytes[5..], 7);
        }
        assert!(probes.is_surplus(&ping));
    }
}
