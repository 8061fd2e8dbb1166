//! Host resources that are allocated before a guest starts.

use crate::codegen::unit::{Mode, Shape};
use crate::exec::code_cache::Translator;
use crate::exec::views::Jit;
use crate::memory::layout::Bank;

/// Bytes of translated code that a small Linux soon needs, and the rarely executed part of them.
const CODE: [usize; 2] = [6 << 20, 4 << 20];

impl Jit {
    /// Allocates some 30 MiB that a guest with several programs needs within its first
    /// milliseconds, in huge pages if the host has them. Use this on a processor that waits to be
    /// [restored](crate::Cpu::restore), before it [translates](Self::translate_ahead) anything.
    pub fn preallocate(&mut self) {
        if !self.0.translator.is_on() {
            return;
        }
        // The caches of this mode and of the kernel's code share a huge page.
        let programs = Mode::new(Bank::User, true, Shape::Long);
        self.0.tlb.frame.enlarge(programs.index());
        self.0.tlb.expect_spaces();
        self.0.translator.expect_code();
    }
}

impl Translator {
    fn expect_code(&mut self) {
        let [hot, cold] = CODE;
        self.code.preallocate(hot, cold);
    }
}
