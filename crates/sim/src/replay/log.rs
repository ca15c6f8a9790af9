//! Holds the requests of access logs, with the attributes that a gateway would send.

use std::{
    borrow::Cow,
    mem,
    path::{Path, PathBuf},
    rc::Rc,
};

use hashbrown::HashMap;
use tidegate_access_log::{Field, LogLine, LogLines, has_whole_seconds, spread_over_seconds};
use tidegate_core::policy::{
    PolicySet, normal_host, parse_address,
    path::{normalized, path_of},
};

use super::{PROGRESS_STEP, ReplayError, ReplayOptions, ReplayProgress};

/// The maximum number of requests. They are held in memory, to be sorted.
pub(super) const MAX_REQUESTS: usize = 50_000_000;
/// Names in `--field` that are no attributes.
const TIME: &str = "time";
const STATUS: &str = "status";
/// These tell a request from a server's other messages, so they are read even if no policy needs them.
const OF_ANY_REQUEST: [&str; 3] = ["ip", "method", "route"];

pub(super) struct Request {
    /// Microseconds since the Unix epoch.
    pub(super) at: u64,
    /// The status of the service's response, if it is known.
    pub(super) status: Option<u16>,
    /// Whether its log has only whole seconds.
    is_coarse: bool,
    /// Its position in each [`Attribute::values`].
    index: u32,
}

struct Attribute {
    name: String,
    field: Field,
    /// Each request's value, as a position in [`RequestLog::texts`]. Empty if no policy needs it.
    values: Vec<u32>,
    is_needed: bool,
    /// How many requests have it.
    count: usize,
    /// The logs in which no request has it.
    lacked_by: Vec<PathBuf>,
}

pub(super) struct RequestLog<'a> {
    options: &'a ReplayOptions,
    attributes: Vec<Attribute>,
    status: Field,
    requests: Vec<Request>,
    /// One copy of each value. The first is empty, and stands for none.
    texts: Vec<Rc<str>>,
    positions: HashMap<Rc<str>, u32>,
    /// The columns of the first request, for messages.
    columns: String,
}

impl<'a> RequestLog<'a> {
    /// Prepares to read what the policies need, and the attribute `by` which a directory finds its rows.
    pub(super) fn new(policies: &PolicySet, by: Option<&str>, options: &'a ReplayOptions) -> Self {
        let field =
            |name: &str| options.column(name).map_or_else(|| Field::usual(name), Field::named);
        let mut needed = policies.used_attributes();
        needed.extend(by.into_iter().chain(["tier"]));
        needed.extend(options.fields.iter().map(|(name, _)| name.as_str()));
        needed.retain(|name| *name != TIME && !options.without.iter().any(|own| own == name));

        let others = OF_ANY_REQUEST.into_iter().filter(|name| !needed.contains(name));
        let attribute = |name: &str| Attribute {
            name: name.into(),
            field: field(name),
            values: Vec::new(),
            is_needed: needed.contains(name),
            count: 0,
            lacked_by: Vec::new(),
        };
        Self {
            options,
            attributes: needed.iter().copied().chain(others).map(attribute).collect(),
            status: field(STATUS),
            requests: Vec::new(),
            texts: vec!["".into()],
            positions: HashMap::new(),
            columns: String::new(),
        }
    }

    /// Adds the requests of one log, and returns a warning if any lines were skipped.
    pub(super) fn read(
        &mut self,
        path: &Path,
        progress: impl Fn(ReplayProgress),
    ) -> Result<Option<String>, ReplayError> {
        let mut lines =
            LogLines::new(tidegate_access_log::open(path)?, self.options.format.clone());
        let earlier = self.requests.len();
        let counts: Vec<_> = self.attributes.iter().map(|it| it.count).collect();
        while lines.next_with(|line| self.add(line))?.is_some() {
            match self.requests.len() {
                count if count > MAX_REQUESTS => return Err(ReplayError::TooManyRequests),
                count if count % PROGRESS_STEP == 0 => progress(ReplayProgress::Read(count)),
                _ => {}
            }
        }

        // Logs from before and after a change of format may be replayed together.
        let own = &mut self.requests[earlier..];
        let is_coarse = has_whole_seconds(own.iter().map(|request| request.at));
        own.iter_mut().for_each(|request| request.is_coarse = is_coarse);
        for (attribute, before) in self.attributes.iter_mut().zip(counts) {
            attribute
                .lacked_by
                .extend((attribute.count == before && !own.is_empty()).then(|| path.into()));
        }
        Ok(lines.warning()?)
    }

    fn add(&mut self, line: &LogLine<'_>) -> Result<(), ReplayError> {
        let at = line.time(self.options.column(TIME))?;
        let values: Vec<_> = self.attributes.iter().map(|it| it.field.read(line)).collect();
        // A gateway rejects such things as a TLS handshake on a plain port without a check.
        let is_malformed = line.get("request").is_some_and(|request| {
            let (method, uri) = request.split_once(' ').unwrap_or_default();
            let is_method = method.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'-');
            // Some JSON logs have only the path there.
            !request.starts_with('/') && (uri.is_empty() || !is_method)
        });
        if is_malformed || values.iter().all(Option::is_none) {
            return Err(ReplayError::NotARequest);
        }

        for (attribute, value) in self.attributes.iter_mut().zip(&values) {
            attribute.count += usize::from(value.is_some());
            if attribute.is_needed {
                let text = value.as_deref().map(|value| as_sent(&attribute.name, value));
                attribute.values.push(text.map_or(0, |text| {
                    self.positions.get(&*text).copied().unwrap_or_else(|| {
                        let (text, position) = (Rc::from(text), self.texts.len() as u32);
                        self.texts.push(Rc::clone(&text));
                        self.positions.insert(text, position);
                        position
                    })
                }));
            }
        }

        if self.requests.is_empty() {
            self.columns = line.names();
        }
        // A 429 comes from the limiter of that time. It does not show what the service would have responded.
        let status =
            self.status.read(line).and_then(|text| text.parse().ok()).filter(|it| *it != 429);
        self.requests.push(Request {
            at,
            status,
            is_coarse: false,
            index: self.requests.len() as u32,
        });
        Ok(())
    }

    /// Puts the requests in time order, and returns the first and the last time.
    pub(super) fn finish(&mut self) -> Result<(u64, u64), ReplayError> {
        self.positions = HashMap::new();
        // Servers log a request when it ends, so lines are often out of order.
        self.requests.sort_by_key(|request| request.at);
        let (first, last) =
            self.requests.first().zip(self.requests.last()).ok_or(ReplayError::Empty)?;

        let is_empty = |it: &&Attribute| it.count == 0 && self.options.column(&it.name).is_some();
        if let Some(Attribute { name, .. }) = self.attributes.iter().find(is_empty) {
            return Err(ReplayError::EmptyField {
                attribute: name.clone(),
                known: self.columns.clone(),
            });
        }
        Ok((first.at, last.at))
    }

    /// Spaces each sender's requests evenly within their second, if their log has only whole ones. Returns whether any has.
    pub(super) fn spread(&mut self, sender: impl Fn(&Self, &Request) -> u64) -> bool {
        let mut requests = mem::take(&mut self.requests);
        requests.sort_by_key(|request| !request.is_coarse);
        let coarse = requests.partition_point(|request| request.is_coarse);
        spread_over_seconds(
            &mut requests[..coarse],
            |request| &mut request.at,
            |request| sender(self, request),
        );
        requests.sort_by_key(|request| request.at);
        self.requests = requests;
        coarse > 0
    }

    /// Warns of each needed attribute that only some of the logs have.
    pub(super) fn gaps(&self) -> impl Iterator<Item = String> {
        self.attributes.iter().filter(|it| it.is_needed && it.count > 0).filter_map(|it| {
            let (first, others) = it.lacked_by.split_first()?;
            let others = if others.is_empty() { String::new() } else { format!(" and {} more logs", others.len()) };
            Some(format!(
                "no request in {}{others} has `{}`, so they count as sent without it: leave out logs that do not record it",
                first.display(),
                it.name
            ))
        })
    }

    pub(super) fn requests(&self) -> &[Request] {
        &self.requests
    }

    /// How many requests have an attribute.
    pub(super) fn count(&self, name: &str) -> usize {
        self.attributes.iter().find(|it| it.name == name && it.is_needed).map_or(0, |it| it.count)
    }

    pub(super) fn attributes(&self, request: &Request) -> Vec<(&str, &str)> {
        let values = self.attributes.iter().filter_map(|Attribute { name, values, .. }| {
            Some((name.as_str(), &*self.texts[*values.get(request.index as usize)? as usize]))
        });
        values.filter(|(_, value)| !value.is_empty()).collect()
    }
}

impl ReplayOptions {
    fn column(&self, name: &str) -> Option<&str> {
        self.fields.iter().find(|(own, _)| own == name).map(|(_, column)| column.as_str())
    }
}

/// A logged value in the form in which a node takes it from a gateway.
fn as_sent<'a>(attribute: &str, value: &'a str) -> Cow<'a, str> {
    match attribute {
        // In a list of forwarded addresses, only the last comes from the gateway itself.
        "ip" => value
            .rsplit(',')
            .next()
            .and_then(parse_address)
            .map_or(value.into(), |ip| ip.to_string().into()),
        "method" => value.to_ascii_uppercase().into(),
        "route" => normalized(path_of(value)),
        "host" => normal_host(value).unwrap_or_default(),
        _ => value.into(),
    }
}
