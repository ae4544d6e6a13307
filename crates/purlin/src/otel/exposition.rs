//! Converts the Prometheus text format to OTLP metrics.
//!
//! The recorder offers its values only as text. It writes the lines of one series together, with
//! `_count` last.

use opentelemetry_proto::tonic::{
    common::v1::KeyValue,
    metrics::v1::{
        AggregationTemporality, Gauge, Histogram, HistogramDataPoint, Metric, NumberDataPoint, Sum,
        Summary, SummaryDataPoint, metric::Data, number_data_point::Value,
        summary_data_point::ValueAtQuantile,
    },
};

use super::collector::attribute;

/// The time over which the values were accumulated, in Unix nanoseconds.
#[derive(Debug, Clone, Copy)]
pub(super) struct Period {
    pub(super) start: u64,
    pub(super) end: u64,
}

/// Converts all metrics in `text`. Skips lines that it cannot parse.
pub(super) fn convert(text: &str, period: Period) -> Vec<Metric> {
    let mut metrics: Vec<Metric> = Vec::new();
    let (mut help, mut distribution) = (None, Distribution::default());
    for line in text.lines() {
        let comment = |prefix| line.strip_prefix(prefix)?.split_once(' ');
        if let Some(described) = comment("# HELP ") {
            help = Some(described);
        } else if let Some((name, kind)) = comment("# TYPE ") {
            let help = help.filter(|(described, _)| *described == name);
            let description = help.map_or("", |(_, text)| text).to_owned();
            let name = name.to_owned();
            metrics.push(Metric {
                name,
                description,
                data: Some(empty(kind)),
                ..Metric::default()
            });
        } else if let Some((metric, line)) = metrics.last_mut().zip(Line::parse(line)) {
            line.add_to(metric, &mut distribution, period);
        }
    }
    metrics
}

fn empty(kind: &str) -> Data {
    let aggregation_temporality = AggregationTemporality::Cumulative.into();
    match kind {
        "counter" => {
            Data::Sum(Sum { aggregation_temporality, is_monotonic: true, ..Sum::default() })
        }
        "histogram" => Data::Histogram(Histogram { aggregation_temporality, ..Default::default() }),
        "summary" => Data::Summary(Summary::default()),
        _ => Data::Gauge(Gauge::default()),
    }
}

/// The lines of a histogram or summary series that precede its `_count`.
#[derive(Default)]
struct Distribution {
    /// The finite upper bounds, each with the number of values up to it.
    buckets: Vec<(f64, u64)>,
    quantiles: Vec<ValueAtQuantile>,
    sum: f64,
}

/// A line `name{label="text"} value`.
struct Line<'a> {
    name: &'a str,
    labels: Vec<(&'a str, String)>,
    value: &'a str,
}

impl<'a> Line<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let (series, value) = line.rsplit_once(' ')?;
        let (name, mut rest) = series.split_once('{').unwrap_or((series, ""));
        let mut labels = Vec::new();
        while let Some((label, quoted)) = rest.split_once("=\"") {
            let (text, after) = unquote(quoted)?;
            labels.push((label.trim_start_matches(','), text));
            rest = after;
        }
        Some(Self { name, labels, value })
    }

    fn add_to(self, metric: &mut Metric, series: &mut Distribution, period: Period) -> Option<()> {
        let suffix = self.name.strip_prefix(metric.name.as_str())?;
        match (metric.data.as_mut()?, suffix) {
            (Data::Sum(Sum { data_points, .. }) | Data::Gauge(Gauge { data_points }), "") => {
                data_points.push(NumberDataPoint {
                    value: Some(Value::AsDouble(self.value.parse().ok()?)),
                    attributes: self.attributes(),
                    start_time_unix_nano: period.start,
                    time_unix_nano: period.end,
                    ..Default::default()
                });
            }
            (Data::Histogram(_), "_bucket") => {
                let bound = self.last_label().filter(|bound| bound.is_finite())?;
                series.buckets.push((bound, self.value.parse().ok()?));
            }
            (Data::Summary(_), "") => {
                let (quantile, value) = (self.last_label()?, self.value.parse().ok()?);
                series.quantiles.push(ValueAtQuantile { quantile, value });
            }
            (_, "_sum") => series.sum = self.value.parse().ok()?,
            (data, "_count") => self.end_series(data, std::mem::take(series), period)?,
            _ => {}
        }
        Some(())
    }

    fn end_series(self, data: &mut Data, series: Distribution, period: Period) -> Option<()> {
        let count: u64 = self.value.parse().ok()?;
        match data {
            Data::Histogram(histogram) => {
                // Prometheus buckets are cumulative. An OTLP bucket counts only its own range.
                let (explicit_bounds, up_to): (Vec<_>, Vec<_>) = series.buckets.into_iter().unzip();
                let (ends, starts) = (up_to.iter().chain([&count]), [&0].into_iter().chain(&up_to));
                histogram.data_points.push(HistogramDataPoint {
                    attributes: self.attributes(),
                    start_time_unix_nano: period.start,
                    time_unix_nano: period.end,
                    count,
                    sum: Some(series.sum),
                    bucket_counts: ends.zip(starts).map(|(a, b)| a.saturating_sub(*b)).collect(),
                    explicit_bounds,
                    ..Default::default()
                });
            }
            Data::Summary(summary) => summary.data_points.push(SummaryDataPoint {
                attributes: self.attributes(),
                start_time_unix_nano: period.start,
                time_unix_nano: period.end,
                count,
                sum: series.sum,
                quantile_values: series.quantiles,
                flags: 0,
            }),
            Data::Gauge(_) | Data::Sum(_) | Data::ExponentialHistogram(_) => {}
        }
        Some(())
    }

    /// Returns the value of `le` or `quantile`, which the recorder writes after the other labels.
    fn last_label(&self) -> Option<f64> {
        self.labels.last()?.1.parse().ok()
    }

    fn attributes(self) -> Vec<KeyValue> {
        self.labels.into_iter().map(|(label, text)| attribute(label, text)).collect()
    }
}

/// Reads an escaped label value up to its closing quote. Returns it and the text after the quote.
fn unquote(quoted: &str) -> Option<(String, &str)> {
    let (mut text, mut chars) = (String::new(), quoted.chars());
    loop {
        match chars.next()? {
            '"' => return Some((text, chars.as_str())),
            '\\' => text.push(chars.next().map(|it| if it == 'n' { '\n' } else { it })?),
            other => text.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data(text: &str) -> Data {
        convert(text, Period { start: 1, end: 2 }).remove(0).data.unwrap()
    }

    #[test]
    fn label_values_keep_their_special_characters() {
        let text = "# TYPE a_total counter\na_total{x=\"q\\\",} =\\\"\\n\\\\\",y=\"ü\"} 7\n";
        let Data::Sum(sum) = data(text) else { panic!("a counter is a sum") };
        let expected = [attribute("x", "q\",} =\"\n\\".into()), attribute("y", "ü".into())];
        assert_eq!(sum.data_points[0].attributes, expected);
        assert_eq!(sum.data_points[0].value, Some(Value::AsDouble(7.0)));
    }

    #[test]
    fn each_histogram_bucket_counts_only_its_own_range() {
        let series = |key| {
            let bucket = |(le, count)| format!("h_bucket{{k=\"{key}\",le=\"{le}\"}} {count}\n");
            let buckets = [("0.1", 2), ("1", 5), ("+Inf", 6)].map(bucket).concat();
            format!("{buckets}h_sum{{k=\"{key}\"}} 9.5\nh_count{{k=\"{key}\"}} 6\n")
        };
        let text = format!("# TYPE h histogram\n{}{}", series("a"), series("b"));
        let Data::Histogram(histogram) = data(&text) else { panic!("not a histogram") };
        let point = &histogram.data_points[1];
        assert_eq!(point.attributes, [attribute("k", "b".into())]);
        assert_eq!((point.count, point.sum), (6, Some(9.5)));
        assert_eq!(
            (&*point.explicit_bounds, &*point.bucket_counts),
            (&[0.1, 1.0][..], &[2, 3, 1][..])
        );
    }

    #[test]
    fn a_summary_keeps_its_quantiles() {
        let text = "# TYPE s summary\ns{quantile=\"0.5\"} 3\ns_sum 8\ns_count 2\n";
        let Data::Summary(summary) = data(text) else { panic!("not a summary") };
        let expected = [ValueAtQuantile { quantile: 0.5, value: 3.0 }];
        assert_eq!(summary.data_points[0].quantile_values, expected);
    }
}
