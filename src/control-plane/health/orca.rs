//! The response of a backend to a load probe: an ORCA report (`endpoint-load-metrics`), in the two
//! forms that HTTP servers write and that vLLM, gRPC and Envoy know:
//!
//! ```text
//! TEXT cpu_utilization=0.3,named_metrics.requests_in_flight=7,named_metrics.latency_ms=31
//! JSON {"cpu_utilization": 0.3, "named_metrics": {"requests_in_flight": 7, "latency_ms": 31}}
//! ```
//!
//! ORCA has no field for requests in flight, so that is a named metric. Unknown names are skipped.
//! A number that cannot be true makes the whole report invalid, because then its other numbers
//! cannot be trusted either.

use super::load_report::{LATENCY_MAX, LoadReport};

/// Maximum number of bytes that are read of a report.
pub const REPORT_BYTES_MAX: usize = 8 * 1024;

/// Maximum number of requests in flight that a backend may report.
const IN_FLIGHT_MAX: f64 = 1e6;

/// Why a report is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unreadable {
    /// A number cannot be true.
    Impossible,
    /// The report has no known metric.
    Unknown,
}

/// Parses a report.
///
/// # Errors
/// Returns why the report is invalid.
pub fn parse(text: &str) -> Result<LoadReport, Unreadable> {
    let text = text.trim();
    let mut report = LoadReport::default();
    if text.starts_with('{') {
        read_json(text, &mut report)?;
    } else {
        match text.split_once(char::is_whitespace) {
            Some(("JSON", json)) => read_json(json, &mut report)?,
            Some(("TEXT", pairs)) => read_pairs(pairs, &mut report)?,
            _ => read_pairs(text, &mut report)?,
        }
    }
    if report == LoadReport::default() {
        Err(Unreadable::Unknown)
    } else {
        Ok(report)
    }
}

fn read_pairs(pairs: &str, report: &mut LoadReport) -> Result<(), Unreadable> {
    for pair in pairs.split([',', '\n']) {
        // gRPC's text form has a colon between name and value.
        let Some((name, value)) = pair.split_once(['=', ':']) else {
            continue;
        };
        let name = name.trim();
        if let Ok(value) = value.trim().parse() {
            let name = name.strip_prefix("named_metrics.").unwrap_or(name);
            note(name, value, report)?;
        }
    }
    Ok(())
}

fn read_json(json: &str, report: &mut LoadReport) -> Result<(), Unreadable> {
    let json: serde_json::Value = serde_json::from_str(json).map_err(|_| Unreadable::Unknown)?;
    let object = json.as_object().ok_or(Unreadable::Unknown)?;
    let named = object
        .get("named_metrics")
        .and_then(|named| named.as_object());
    for (name, value) in object.iter().chain(named.into_iter().flatten()) {
        if let Some(value) = value.as_f64() {
            note(name, value, report)?;
        }
    }
    Ok(())
}

fn note(name: &str, value: f64, report: &mut LoadReport) -> Result<(), Unreadable> {
    match name {
        "requests_in_flight" => report.active = Some(within(value, IN_FLIGHT_MAX)?),
        "latency_ms" => report.latency_ms = Some(within(value, LATENCY_MAX)?),
        "cpu_utilization" => report.cpu = Some(within(value, 1000.0)?),
        "mem_utilization" => report.memory = Some(within(value, 1.0)?),
        _ => {}
    }
    Ok(())
}

fn within(value: f64, most: f64) -> Result<f64, Unreadable> {
    if (0.0..=most).contains(&value) {
        Ok(value)
    } else {
        Err(Unreadable::Impossible)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn text_and_json_reports_are_parsed_alike() {
        let expected = Ok(LoadReport {
            active: Some(7.0),
            capacity: None,
            latency_ms: Some(31.5),
            cpu: Some(0.3),
            memory: Some(0.5),
        });
        for text in [
            "TEXT cpu_utilization=0.3,mem_utilization=0.5,rps_fractional=10,\
             named_metrics.requests_in_flight=7,named_metrics.latency_ms=31.5",
            "TEXT cpu_utilization:0.3,mem_utilization:0.5,named_metrics.requests_in_flight:7,\
             named_metrics.latency_ms:31.5",
            "JSON {\"cpu_utilization\": 0.3, \"mem_utilization\": 0.5, \"named_metrics\": \
             {\"requests_in_flight\": 7, \"latency_ms\": 31.5, \"queue\": 3}}",
            " cpu_utilization = 0.3 \n mem_utilization = 0.5\nrequests_in_flight=7\n\
             latency_ms=31.5\n",
            "{\"cpu_utilization\": 0.3, \"mem_utilization\": 0.5, \"requests_in_flight\": 7, \
             \"latency_ms\": 31.5}",
        ] {
            assert_eq!(parse(text), expected, "{text}");
        }
    }

    #[test]
    fn report_with_impossible_or_no_known_metrics_is_invalid() {
        for text in [
            "TEXT named_metrics.requests_in_flight=-1",
            "TEXT named_metrics.requests_in_flight=1e9",
            "TEXT named_metrics.latency_ms=NaN",
            "TEXT mem_utilization=1.5,named_metrics.requests_in_flight=1",
            "JSON {\"named_metrics\": {\"requests_in_flight\": -3}}",
        ] {
            assert_eq!(parse(text), Err(Unreadable::Impossible), "{text}");
        }
        for text in [
            "",
            "TEXT",
            "ok",
            "JSON [1]",
            "JSON {",
            "<html>",
            "TEXT rps=3",
        ] {
            assert_eq!(parse(text), Err(Unreadable::Unknown), "{text}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_text_yields_no_negative_latency(text: String) {
            if let Ok(report) = parse(&text) {
                prop_assert!(report.latency_ms.is_none_or(|took| took >= 0.0));
            }
        }
    }
}
