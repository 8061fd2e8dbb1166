//! Uses a cache to answer requests that lower an interrupt line that is already low. With QEMU's
//! serial port, such requests are more frequent than VM exits.

use crate::codes;

use super::arguments::read_field_at;

/// A cache of the last request that lowered an interrupt line. It holds the request's code,
/// argument and reply, and any different VM ioctl invalidates it.
#[derive(Debug, Default)]
pub(super) struct LowLines(Option<(u32, Vec<u8>, Vec<u8>)>);

impl LowLines {
    /// Returns the reply if the request repeats the last one. Call it for each VM ioctl.
    pub(super) fn cached_reply_if_repeated(
        &mut self,
        code: u32,
        argument: &[u8],
    ) -> Option<Vec<u8>> {
        self.0
            .take_if(|(last_code, last, _)| (*last_code, &last[..]) != (code, argument));
        self.0.as_ref().map(|(_, _, reply)| reply.clone())
    }

    /// Records a successful VM ioctl.
    pub(super) fn record(&mut self, code: u32, argument: &[u8], reply: &[u8]) {
        const LEVEL: usize = 4;
        if matches!(code, codes::IRQ_LINE | codes::IRQ_LINE_STATUS)
            && read_field_at::<u32>(argument, LEVEL) == 0
        {
            self.0 = Some((code, argument.into(), reply.into()));
        }
    }
}

#[cfg(test)]
mod tests {
    use zerocopy::IntoBytes;

    use super::*;

    #[test]
    fn only_a_repeated_line_lowering_is_answered_from_the_cache() {
        let mut lines = LowLines::default();
        let answered = [[4_u32, 0], [4, 0], [4, 1], [4, 1], [4, 0], [5, 0]].map(|line| {
            let reply = lines.cached_reply_if_repeated(codes::IRQ_LINE, line.as_bytes());
            lines.record(codes::IRQ_LINE, line.as_bytes(), &[]);
            reply.is_some()
        });
        assert_eq!(answered, [false, true, false, false, false, false]);
    }
}
