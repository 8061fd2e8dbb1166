//! Converts user-mode registers between the emulator and a stub.

use crate::stubs::{Context, Selectors};
use x86_dbt::internal::native::UserContext;

pub(crate) fn to_stub(user: &UserContext) -> Context {
    Context {
        gpr: user.registers.gpr,
        rip: user.registers.rip,
        rflags: user.registers.rflags,
        fs_base: user.fs_base,
        gs_base: user.gs_base,
        fx: user.fx,
        ymm_upper: user.ymm_upper,
    }
}

pub(crate) fn from_stub(user: &mut UserContext, context: &Context) {
    user.registers.gpr = context.gpr;
    user.registers.rip = context.rip;
    user.registers.rflags = context.rflags;
    (user.fs_base, user.gs_base) = (context.fs_base, context.gs_base);
    (user.fx, user.ymm_upper) = (context.fx, context.ymm_upper);
}

/// The selectors in the order of [`UserContext::selectors`].
pub(crate) fn selectors_to_array(selectors: Selectors) -> [u16; 6] {
    let Selectors {
        cs,
        ss,
        ds,
        es,
        fs,
        gs,
        ..
    } = selectors;
    [es, cs, ss, ds, fs, gs]
}
