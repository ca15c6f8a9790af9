//! `tidegate ready`: asks a node whether it is ready.

use std::time::Duration;

use hyper::{Method, StatusCode};
use serde_json::Value;
use tokio::time;

use super::{
    arguments::Ready,
    exit::{CliError, Exit},
    output,
    request::{NodeReply, NodeRequest},
};

/// The pause between two questions whether a node is ready.
const READY_PAUSE: Duration = Duration::from_millis(200);

/// Prints whether a node is ready, and the problems that it reports. With `--wait`, tries again until it is ready.
pub(crate) async fn ready(asked: &Ready) -> Result<Exit, CliError> {
    let last_attempt = time::Instant::now() + asked.wait.unwrap_or_default();
    loop {
        let answer = readiness(asked).await;
        let may_become_ready = match &answer {
            Ok(readiness) => readiness.exit == Exit::No,
            Err(error) => error.exit == Exit::Unreachable,
        };
        if !may_become_ready || time::Instant::now() >= last_attempt {
            return answer.map(ReadyAnswer::print);
        }
        time::sleep(READY_PAUSE).await;
    }
}

/// What a node says about itself.
struct ReadyAnswer {
    exit: Exit,
    /// For operators; some do not make the node unready.
    reasons: Vec<String>,
}

impl ReadyAnswer {
    fn print(self) -> Exit {
        output::line(if self.exit == Exit::Done { "ready" } else { "not ready" });
        for reason in &self.reasons {
            output::line(&format!("- {reason}"));
        }
        self.exit
    }
}

async fn readiness(asked: &Ready) -> Result<ReadyAnswer, CliError> {
    let request = NodeRequest {
        method: Method::GET,
        url: &asked.url,
        listener: "listen.admin",
        path: "/readyz".to_owned(),
        body: String::new(),
        token_file: None,
        tls: &asked.tls,
    };
    let NodeReply { status, json } = request.reply().await?;
    let exit = match status {
        StatusCode::OK => Exit::Done,
        StatusCode::SERVICE_UNAVAILABLE => Exit::No,
        other => {
            return Err(CliError::usage(format_args!(
                "{}/readyz: {other}: is that `listen.admin` of a node?",
                asked.url
            )));
        }
    };
    let reasons = json["reasons"].as_array().into_iter().flatten().filter_map(Value::as_str);
    Ok(ReadyAnswer { exit, reasons: reasons.map(str::to_owned).collect() })
}
