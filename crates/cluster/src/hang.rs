//! Decides when a node whose I/O hangs has itself fenced (decision 070).

/// How long other nodes must have read the LUN while this node's I/O hung. When a stalled array returns, it answers all nodes
/// within this time.
pub const ALONE_MS: u64 = 15_000;

/// One node's view of one LUN.
#[derive(Debug, Default)]
pub struct Hang {
    alone_since_ms: Option<u64>,
}

impl Hang {
    /// `hangs_alone`: this node's I/O is stalled, and another node has just read the LUN. Returns true when a fence is due.
    pub fn observe(&mut self, now_ms: u64, hangs_alone: bool) -> bool {
        self.alone_since_ms = hangs_alone.then(|| self.alone_since_ms.unwrap_or(now_ms));
        self.alone_since_ms.is_some_and(|since_ms| now_ms.saturating_sub(since_ms) >= ALONE_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_an_array_stall_fences_nobody() {
        let mut hang = Hang::default();
        assert!(!hang.observe(0, false) && !hang.observe(300_000, false));
        // Another node is served first.
        assert!(!hang.observe(301_000, true) && !hang.observe(302_000, false));
        assert!(!hang.observe(400_000, true) && !hang.observe(400_000 + ALONE_MS - 1, true));
        assert!(hang.observe(400_000 + ALONE_MS, true));
    }
}
