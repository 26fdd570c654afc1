//! Decodes responses as a client would.

use std::collections::BTreeMap;

use prost::Message;
use proto::tipb::SelectResponse;

use super::{Cells, value::Value};

/// The outcome of a request.
#[derive(Debug)]
pub enum Outcome {
    Rows(ResultSet),
    /// A MySQL evaluation error.
    EvalError {
        code: i32,
        message: String,
    },
    /// The request encountered another transaction's lock.
    Locked,
    /// The request was rejected as invalid or unsupported.
    Rejected(String),
}

/// The result rows, and the number of warnings per error code.
#[derive(Debug)]
pub struct ResultSet {
    pub rows: Vec<Cells>,
    pub warnings: BTreeMap<i32, usize>,
}

impl Outcome {
    /// Decodes a `SelectResponse` whose rows have `columns` columns.
    pub fn read(response: &[u8], columns: usize) -> Result<Outcome, String> {
        let response = SelectResponse::decode(response).map_err(|error| error.to_string())?;
        if let Some(error) = response.error {
            return if response.chunks.is_empty() {
                Ok(Outcome::EvalError { code: error.code(), message: error.msg().to_owned() })
            } else {
                Err("response has both an error and rows".into())
            };
        }

        let mut rows = Vec::new();
        for chunk in &response.chunks {
            let mut rest = chunk.rows_data();
            while !rest.is_empty() {
                let row = (0..columns).map(|_| Value::read(&mut rest));
                rows.push(row.collect::<Result<_, _>>()?);
            }
        }

        let mut warnings = BTreeMap::new();
        for warning in &response.warnings {
            *warnings.entry(warning.code()).or_default() += 1;
        }

        // Test plans request the highest possible warning limit, so the response must list every
        // warning.
        if response.warning_count() != response.warnings.len() as i64 {
            let listed = response.warnings.len();
            return Err(format!(
                "response lists {listed} of {} warnings",
                response.warning_count()
            ));
        }
        Ok(Outcome::Rows(ResultSet { rows, warnings }))
    }

    /// Returns a short description for failure messages.
    pub fn brief(&self) -> String {
        match self {
            Outcome::Rows(result) => format!("{} rows", result.rows.len()),
            Outcome::EvalError { code, message } => format!("error {code}: {message}"),
            Outcome::Locked => "a lock error".into(),
            Outcome::Rejected(reason) => format!("a rejection: {reason}"),
        }
    }
}
