//! CSV files as datasets, read through Arrow.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use arrow_array::RecordBatch;
use arrow_csv::ReaderBuilder;

use crate::context::Context;
use crate::data::Data;
use crate::rdd::Rdd;
use crate::task::TaskError;

impl Context {
    /// The rows of CSV files, with one partition per file, since quoting can only be followed from
    /// its start. `reader` sets how they are read, `rows` converts a batch of columns to elements.
    ///
    /// A path may be a directory or a pattern, as for [`Self::text_file`]; it is listed at once.
    /// Files whose names end in `.gz` are decompressed (feature `gzip`). An action fails if a file
    /// cannot be read, is not UTF-8 text, or has a row that does not match the schema.
    ///
    /// # Panics
    ///
    /// If `paths` is empty.
    pub fn csv_files<T: Data>(
        &self,
        paths: impl IntoIterator<Item = impl AsRef<Path>>,
        reader: impl Fn() -> ReaderBuilder + Send + Sync + 'static,
        rows: impl Fn(&RecordBatch) -> Vec<T> + Send + Sync + 'static,
    ) -> Rdd<T> {
        let mut files: Vec<(PathBuf, Option<String>)> = Vec::new();
        for path in paths {
            match self.files_of_driver(path.as_ref()) {
                Ok(found) => files.extend(found.into_iter().map(|file| (file, None))),
                // The file may exist by the time of the action.
                Err(error) => files.push((path.as_ref().to_owned(), Some(error.to_string()))),
            }
        }
        let (paths, errors): (Vec<_>, Vec<_>) = files.into_iter().unzip();
        assert!(!paths.is_empty(), "a dataset has at least one partition");
        self.rdd(
            "csvFiles",
            paths.len(),
            vec![],
            None,
            move |p, task, sink| {
                let failed = |source| TaskError::Source {
                    path: paths[p].clone(),
                    source,
                };
                if let Some(error) = errors[p].as_deref().filter(|_| !paths[p].is_file()) {
                    return Err(failed(io::Error::other(error)).into());
                }
                let file = File::open(&paths[p]).map_err(failed)?;
                let (text, format) =
                    crate::source::text_of(&paths[p], Box::new(file)).map_err(failed)?;
                if !format.is_plain() {
                    let text = "CSV is read in UTF-8, with LF at the end of lines: convert it first, as by `iconv -t UTF-8`";
                    return Err(failed(io::Error::new(io::ErrorKind::InvalidData, text)).into());
                }
                let wrong = |error| failed(io::Error::other(error));
                for batch in reader().build(text).map_err(wrong)? {
                    let batch = batch.map_err(wrong)?;
                    task.count_records(batch.num_rows())?;
                    sink(rows(&batch))?;
                }
                Ok(())
            },
        )
    }
}
