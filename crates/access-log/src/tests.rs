use std::io::Write as _;

use flate2::{Compression, write::GzEncoder};

use super::*;

/// Parses `line` and returns its timestamp and the value of `column`.
fn read(format: &str, line: &str, column: &str) -> Result<(u64, String), LogError> {
    let format: LogFormat = format.parse()?;
    let line = format.read(line)?;
    Ok((line.time(None)?, line.column(column)?.into_owned()))
}

const TIME: u64 = 1_806_228_000_000_000;

#[test]
fn parses_default_nginx_and_envoy_formats() {
    let nginx = r#"203.0.113.7 - - [28/Mar/2027:12:00:00 +0200] "GET /a b HTTP/1.1" 200 12 "-" "curl/8 (x)" "more""#;
    assert_eq!(read("nginx", nginx, "remote_addr"), Ok((TIME, "203.0.113.7".into())));
    assert_eq!(read("nginx", nginx, "http_user_agent"), Ok((TIME, "curl/8 (x)".into())));
    let envoy = r#"[2027-03-28T10:00:00.310Z] "POST /v1 HTTP/2" 204 - 154 0 226 100 "10.0.35.28" "go" "id-1" "api" "10.0.2.1:80""#;
    assert_eq!(
        read("envoy", envoy, "REQ(X-FORWARDED-FOR)"),
        Ok((TIME + 310_000, "10.0.35.28".into()))
    );
}

#[test]
fn finds_the_client_behind_any_prefix() {
    for prefix in [
        "",
        "2027-03-28T10:00:00.123456789Z stdout F ",
        "[pod/web-1/nginx] ",
        "web-1  | ",
        "\x1b[36mweb-1  | \x1b[0m",
        "Mar 28 10:00:00 10.0.0.5 nginx[71]: ",
        "<190>1 2027-03-28T10:00:00Z 10.0.0.5 nginx - - - ",
        "shop.example:443 ",
    ] {
        for (client, user) in
            [("203.0.113.7", "-"), ("2001:db8::1", "9.9.9.9 - x"), ("a.example", "ann")]
        {
            for end in ["", r#" "-" "curl""#] {
                let line = format!(
                    r#"{prefix}{client} - {user} [28/Mar/2027:10:00:00 +0000] "GET / HTTP/1.1" 200 5{end}"#
                );
                assert_eq!(
                    read("nginx", &line, "remote_addr"),
                    Ok((TIME, client.into())),
                    "{line}"
                );
                assert_eq!(read("nginx", &line, "body_bytes_sent").unwrap().1, "5");
            }
        }
    }
    let with_hosts =
        |hosts| format!(r#"{hosts} - - [28/Mar/2027:10:00:00 +0000] "GET / HTTP/1.1" 200 5"#);
    assert_eq!(
        read("nginx", &with_hosts("10.0.0.5 203.0.113.7"), "remote_addr").unwrap().1,
        "203.0.113.7"
    );
    assert_eq!(
        read("nginx", &with_hosts("203.0.113.7 shop.example"), "remote_addr"),
        Err(LogError::NotCommon)
    );
    let wrapped =
        r#"{"log":"203.0.113.7 - - [28/Mar/2027:10:00:00 +0000] \"GET / HTTP/1.1\" 200 5"}"#;
    assert_eq!(read("nginx", wrapped, "remote_addr"), Err(LogError::NotCommon));
}

#[test]
fn parses_custom_formats() {
    let format = "${msec}s $time_local|$http_x_key";
    assert_eq!(read(format, "1806228000.5s x|k 1", "http_x_key").unwrap().0, TIME + 500_000);
    assert_eq!(read("%START_TIME% %REQ(:path)%", "1806228000 /a", "REQ(:PATH)").unwrap().1, "/a");
    let line = r#"{"time": 1806228000123, "user": {"id": 7}, "key": null}"#;
    assert_eq!(read("json", line, "user.id"), Ok((TIME + 123_000, "7".into())));
    assert_eq!(read("json", line, "key").unwrap().1, "-");
}

#[test]
fn errors_say_what_was_expected() {
    for (format, line, expected) in [
        ("apache", "", "has no column"),
        ("$a$b", "", "nothing separates"),
        ("%START_TIME", "", "is unterminated"),
        ("nginx", "an error", "not in the common or combined format"),
        ("envoy", "starting", "expected `[` at the start"),
        ("$time", "1\r2", "a carriage return"),
        ("json", "[1]", "not a JSON object"),
        ("json", r#"{"at": 1}"#, "name one of these as `time`: at"),
        ("json", r#"{"time": "noon"}"#, "is not a timestamp"),
        ("json", r#"{"time": "NaN"}"#, "is not a timestamp"),
        ("json", r#"{"time": -1}"#, "is not a timestamp"),
    ] {
        let error = read(format, line, "time").unwrap_err().to_string();
        assert!(error.contains(expected), "{format}: {error}");
    }
}

/// Each request of a log in any format, as its milliseconds after `TIME` and its attributes.
fn requests(log: impl std::io::BufRead) -> Result<Vec<String>, String> {
    let fields = ["ip", "method", "route", "status", "host", "api_key"].map(Field::usual);
    let describe = |line: &LogLine<'_>| {
        let values: Vec<_> = fields.iter().map(|it| it.read(line).unwrap_or("?".into())).collect();
        Ok::<_, LogError>(format!("{} {}", (line.time(None)? - TIME) / 1_000, values.join(" ")))
    };
    let (mut lines, mut all) = (LogLines::new(log, LogFormat::default()), Vec::new());
    while let Some(request) = lines.next_with(describe).map_err(|error| error.to_string())? {
        all.push(request);
    }
    all.extend(lines.warning().map_err(|error| error.to_string())?);
    Ok(all)
}

/// A name, a line, and its request.
fn samples() -> impl Iterator<Item = [&'static str; 3]> {
    include_str!("samples.txt").split("\n\n").map(|sample| {
        let (name, rest) = sample.trim().split_once('\n').unwrap();
        let (log, expected) = rest.rsplit_once('\n').unwrap();
        [name, log, expected]
    })
}

#[test]
fn recognizes_each_known_format_alone_and_in_one_log() {
    for [name, log, expected] in samples() {
        assert_eq!(requests(log.as_bytes()), Ok(vec![expected.into()]), "{name}");
    }
    let (logs, expected): (Vec<_>, Vec<_>) = samples().map(|[_, log, it]| (log, it.into())).unzip();
    assert_eq!(requests(logs.join("\r\n").as_bytes()), Ok(expected));
}

#[test]
fn recognizes_a_gateway_behind_a_collectors_prefix() {
    let is_collected = |name: &str| !name.starts_with("AWS");
    for [name, log, expected] in samples().filter(|[name, ..]| is_collected(name)) {
        for prefix in [
            "2027-03-29T11:00:00.123456789Z stdout F ",
            "[pod/web-1/gateway] ",
            "web-1  | ",
            "Mar 28 10:00:00 10.0.0.5 gateway[71]: ",
        ] {
            let log = format!("{prefix}{log}");
            assert_eq!(requests(log.as_bytes()), Ok(vec![expected.into()]), "{name}: {prefix}");
        }
    }
}

#[test]
fn a_user_agent_cannot_imitate_a_line() {
    let forged = "x 198.51.100.1 - - [28/Mar/2027:11:00:00 +0000] \"GET /other HTTP/1.1\" 200 5";
    for [name, log, expected] in samples().filter(|[_, log, _]| log.contains(r#" "curl""#)) {
        if !log.ends_with('}') {
            let log = log.replace("curl", forged);
            let found = requests(log.as_bytes()).unwrap();
            assert_eq!(found[0].split(' ').nth(1), expected.split(' ').nth(1), "{name}");
        }
    }
}

#[test]
fn refuses_logs_without_requests_and_quotes_no_value() {
    for log in [
        "Connect from 192.0.2.7:57512 to 192.0.2.1:80 (secret/HTTP)",
        "2027-03-28T10:00:00+00:00 192.0.2.7 GET secret.example denied id=1 policy=a limit=b reason=limit",
        r#"{"time": "secret"}"#,
        r#"{"ts": 1806228001, "logger": "http.log.error", "request": {"method": "GET", "uri": "/secret"}}"#,
    ] {
        let error = requests(log.as_bytes()).unwrap_err();
        assert!(error.starts_with("line 1: ") && !error.contains("secret"), "{error}");
    }
    let junk = b"x\n".repeat(100_000);
    let endless = std::io::BufReader::new(std::io::Read::chain(&*junk, std::io::repeat(b'x')));
    assert!(requests(endless).unwrap_err().contains("No other line"));
}

#[test]
fn reads_concatenated_gzip_and_refuses_a_cut_one() {
    let [_, log, expected] = samples().next().unwrap();
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    writeln!(gzip, "{log}").unwrap();
    let bytes = gzip.finish().unwrap().repeat(2);

    let file = tempfile::NamedTempFile::new().unwrap();
    let read = |bytes: &[u8]| {
        std::fs::write(&file, bytes).unwrap();
        requests(open(file.path()).unwrap())
    };
    assert_eq!(read(&bytes), Ok(vec![expected.into(); 2]));
    assert!(read(&bytes[..bytes.len() - 20]).unwrap_err().contains("cut off or damaged"));
    assert_eq!(read(b""), Ok(Vec::new()));
}

#[test]
fn spaces_each_senders_requests_evenly() {
    let (a, b) = (0, u64::MAX / 2 + 1);
    let mut requests = [(0, a), (0, b), (0, a), (0, a), (0, a), (3_000_000, b), (3_000_000, b)];
    spread_over_seconds(&mut requests, |it| &mut it.0, |it| it.1);
    assert_eq!(requests.map(|(at, _)| (at + 1) / 1_000), [0, 500, 250, 500, 750, 3_250, 3_750]);
}
