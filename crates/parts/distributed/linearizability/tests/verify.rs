//! The verifier rejects each kind of invalid witness.

use linearizability::{
    History, Operation, Register, RegisterInput as Input, RegisterOutput as Output, Response,
    Witness, WitnessError, verify,
};

/// A history with a write, a read of its value, and a pending compare-and-set.
fn history() -> History<Input<u8>, Output<u8>> {
    let operation = |input, invoked, end: Option<(Output<u8>, u64)>| Operation {
        process: 0,
        input,
        invoked,
        response: end.map(|(output, returned)| Response { output, returned }),
    };
    History::new(vec![
        operation(Input::Write(1), 0, Some((Output::Written, 1))),
        operation(Input::Read, 2, Some((Output::Value(Some(1)), 4))),
        operation(
            Input::CompareAndSet {
                expected: 1,
                new: 2,
            },
            3,
            None,
        ),
    ])
    .unwrap()
}

fn verify_order(order: &[usize]) -> Result<(), WitnessError> {
    verify(
        &Register::default(),
        &history(),
        &Witness {
            order: order.to_vec(),
        },
    )
}

#[test]
fn witness_may_include_or_omit_pending_operations() {
    assert_eq!(verify_order(&[0, 1]), Ok(()));
    assert_eq!(verify_order(&[0, 1, 2]), Ok(()));
}

#[test]
fn witness_with_invalid_operation_order_is_rejected() {
    assert_eq!(verify_order(&[0]), Err(WitnessError::Missing { index: 1 }));
    assert_eq!(
        verify_order(&[0, 1, 1]),
        Err(WitnessError::Repeated { index: 1 })
    );
    assert_eq!(
        verify_order(&[0, 3]),
        Err(WitnessError::NoSuchOperation { index: 3 })
    );
    assert_eq!(
        verify_order(&[2, 0, 1]),
        Err(WitnessError::TooLate { index: 0 })
    );
    assert_eq!(
        verify_order(&[0, 2, 1]),
        Err(WitnessError::WrongAnswer { index: 1 })
    );
}
