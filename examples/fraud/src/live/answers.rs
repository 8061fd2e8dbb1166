//! Writes the answers.

use std::io::{self, ErrorKind, Write};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result};
use dataflow::{FileOutput, Stopper, Stream};
use parking_lot::Mutex;

/// The destination of the answers. They are printed immediately, unless each must appear exactly
/// once, in which case they are written to a file.
#[derive(Clone)]
pub(crate) struct Answers {
    stopper: Stopper,
    /// The error that occurred while printing the answers, if any.
    failed: Arc<Mutex<Option<io::Error>>>,
}

impl Answers {
    /// Stops the job when its output is closed.
    pub(crate) fn new(stopper: &Stopper) -> Self {
        Self {
            stopper: stopper.clone(),
            failed: Arc::default(),
        }
    }

    pub(crate) fn add_sink(&self, answers: Stream<String>, keep: Option<PathBuf>) {
        let Some(folder) = keep else {
            let to = self.clone();
            answers.for_each(move |_| {
                let to = to.clone();
                move |answers: Vec<String>| to.print(&answers)
            });
            return;
        };
        answers.sink(
            move |_| FileOutput::new(&folder.join("answers")),
            |answer, bytes| bytes.extend([answer.as_bytes(), b"\n"].concat()),
        );
    }

    fn print(&self, answers: &[String]) {
        let mut failed = self.failed.lock();
        if failed.is_some() || answers.is_empty() {
            return;
        }
        let text = format!("{}\n", answers.join("\n"));
        let mut to = io::stdout().lock();
        if let Err(error) = to.write_all(text.as_bytes()).and_then(|()| to.flush()) {
            *failed = Some(error);
            self.stopper.stop();
        }
    }

    /// Succeeds if all answers were printed, or if the reader closed the pipe.
    pub(crate) fn check_printed(&self) -> Result<()> {
        let mut failed = self.failed.lock();
        match failed.take() {
            Some(error) if error.kind() != ErrorKind::BrokenPipe => {
                Err(error).context("the answers cannot be printed")
            }
            _ => Ok(()),
        }
    }
}
