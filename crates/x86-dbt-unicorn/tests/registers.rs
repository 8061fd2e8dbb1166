//! The sizes and side effects of registers.

use x86_dbt_unicorn::Status;

use crate::common::*;

#[test]
fn partial_writes_keep_the_other_bytes() {
    let (uc, ah, xmm0, zmm0) = (Uc::new(b""), 1, 122, 186);
    uc.set(RAX, u64::MAX);
    uc.set(EAX, 0x11);
    uc.set(ah, 0x22);
    assert_eq!((uc.get(RAX), uc.get(EAX)), (0xffff_ffff_0000_2211, 0x2211));
    ok(uc.set_wide(YMM0, &[1, 2, 3, 4]));
    ok(uc.set_wide(xmm0, &[5, 6]));
    assert_eq!(uc.set_wide(YMM0, &[7, 8]), Status::Overflow);
    assert_eq!(uc.set_wide(zmm0, &[9; 8]), Status::Argument);
    assert_eq!(uc.get_wide(zmm0), [5, 6, 3, 4, 0, 0, 0, 0]);
}

#[test]
fn written_x87_registers_are_operands_unless_all_are_restored() {
    let (uc, st0) = (Uc::new(b"\xde\xc1\xd9\xe8\xde\xc1"), 114); // faddp; fld1; faddp
    for _ in 0..2 {
        ok(uc.set_wide(st0, &[1 << 63, 0x3fff]));
        ok(uc.set_wide(st0 + 1, &[0, 0]));
        ok(uc.run());
        assert_eq!(uc.get_wide(st0), [1 << 63, 0x4000]);
        // Qiling restores only the significands.
        for register in st0..st0 + 8 {
            ok(uc.set_wide(register, &[uc.get_wide::<2>(register)[0], 0]));
        }
    }
}

#[test]
fn each_mode_sets_the_base_of_fs() {
    let (fs, gdtr, msr) = (32, 243, 248);
    // mov al, fs:[bx], or the same with EDI or RDI
    let [real, protected, long] = [16, 32, 64].map(|bits| Uc::with_bits(bits, b"\x64\x8a\x07"));
    real.set(fs, DATA >> 4);

    // Like Qiling's descriptors, this one expands down from 4 GiB and so contains no byte.
    protected.write(
        DATA + 8,
        &(0x00cf_f600_0000_ffff | DATA << 16).to_le_bytes(),
    );
    assert_eq!(protected.set_wide(fs, &[0xb]), Status::Exception);
    ok(protected.set_wide(gdtr, &[0, DATA, 15]));
    protected.set(fs, 0xb);

    assert_eq!(long.set_wide(msr, &[0x1234, 1]), Status::Exception);
    ok(long.set_wide(msr, &[0xc000_0100, DATA]));
    for uc in [real, protected, long] {
        uc.write(DATA, &[42]);
        ok(uc.run());
        assert_eq!(uc.get(EAX), 42);
    }
}
