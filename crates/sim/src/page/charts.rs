//! Embeds the charts that reports and `play` share.

use serde_json::{Value, json};

use super::verdict::Measure;
use crate::{explain::Explanation, report::RunReport};

pub(super) const STYLE: &str =
    concat!(include_str!("../../web/vendor/uPlot.min.css"), include_str!("../../web/report.css"));

/// Reports get passed around, so they carry the chart library's license.
const LIBRARY: &str = concat!(
    "/* uPlot\n",
    include_str!("../../web/vendor/LICENSE-uPlot"),
    "*/\n",
    include_str!("../../web/vendor/uPlot.iife.min.js"),
    include_str!("../../web/charts.js"),
);

/// One run, in the form that `charts.js` draws.
pub(crate) fn chart_data(name: &str, report: &RunReport, explanation: &Explanation) -> Value {
    json!({
        "name": name,
        "caller": explanation.caller,
        "over_admission": Measure::OverAdmission.worst(&[report]),
        "wrongful_denials": Measure::WrongfulDenials.worst(&[report]),
        "faults": explanation.faults,
        "timeline": explanation.timeline,
    })
}

/// A script element that runs `code` with the charts and the constant `DATA` in scope.
pub(super) fn script(data: &Value, code: &str) -> String {
    // Names are untrusted, and must not be able to close the element.
    let data = data.to_string().replace('<', "\\u003c");
    format!("<script>{LIBRARY}\nconst DATA = {data};\n{code}</script>\n")
}

/// The page of `play`, with `policies` in its editor.
pub(crate) fn play_html(policies: &str) -> String {
    let style = format!("<style>{STYLE}{}</style>", include_str!("../../web/play.css"));
    let page = include_str!("../../web/play.html").replace("<!-- style -->", &style);
    let code = concat!(include_str!("../../web/address.js"), include_str!("../../web/play.js"));
    page + &script(&json!({ "policies": policies }), code)
}
