//! Writes metrics in the Prometheus text format.

use std::fmt;

use kvdb::health::Histogram;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::{Metric, Registry};

/// Label names and values. Values are not escaped, so they must not contain free text.
type Labels = Vec<(&'static str, String)>;

/// A metric's value for one set of labels.
#[derive(Debug)]
pub(super) struct LabelledSample<V> {
    pub(super) labels: Labels,
    pub(super) value: V,
}

impl<V> LabelledSample<V> {
    fn map<W>(self, convert: impl FnOnce(V) -> W) -> LabelledSample<W> {
        LabelledSample {
            labels: self.labels,
            value: convert(self.value),
        }
    }
}

pub(super) struct Scrape(pub(super) String);

impl Scrape {
    /// Begins the metric `kvdb_{name}`, which is a counter if the name ends in `_total`.
    pub(super) fn metric(&mut self, name: &'static str, help: &'static str) -> Descriptor<'_> {
        let out = &mut self.0;
        Descriptor { out, name, help }
    }
}

#[must_use]
pub(super) struct Descriptor<'a> {
    out: &'a mut String,
    name: &'static str,
    help: &'static str,
}

impl Descriptor<'_> {
    pub(super) fn value(self, value: impl TryInto<u64>) {
        let value = value.try_into().unwrap_or(u64::MAX);
        if self.name.ends_with("_total") {
            self.encode(ConstCounter::new(value));
        } else {
            self.encode(ConstGauge::new(value));
        }
    }

    /// One sample for each value of a label.
    pub(super) fn by<L: ToString, V: TryInto<u64>>(
        self,
        label: &'static str,
        values: impl IntoIterator<Item = (L, V)>,
    ) {
        let sample = |(text, value): (L, V)| LabelledSample {
            labels: vec![(label, text.to_string())],
            value,
        };
        self.samples(values.into_iter().map(sample));
    }

    /// One sample for each set of labels.
    pub(super) fn samples(self, samples: impl Iterator<Item = LabelledSample<impl TryInto<u64>>>) {
        let samples =
            samples.map(|sample| sample.map(|value| value.try_into().unwrap_or(u64::MAX)));
        if self.name.ends_with("_total") {
            let counters = samples.map(|it| it.map(ConstCounter::new));
            self.encode(Labelled {
                kind: MetricType::Counter,
                samples: counters.collect(),
            });
        } else {
            let gauges = samples.map(|it| it.map(ConstGauge::new));
            self.encode(Labelled {
                kind: MetricType::Gauge,
                samples: gauges.collect(),
            });
        }
    }

    /// One histogram for each value of a label.
    pub(super) fn histograms<'a>(
        self,
        label: &'static str,
        all: impl Iterator<Item = (impl ToString, &'a Histogram)>,
    ) {
        let all = all.map(|(text, one)| LabelledSample {
            labels: vec![(label, text.to_string())],
            value: Seconds(one.clone()),
        });
        self.encode(Labelled {
            kind: MetricType::Histogram,
            samples: all.collect(),
        });
    }

    /// The library writes `OpenMetrics`. Format 0.0.4, which every scraper reads, differs in that a
    /// counter's HELP and TYPE include `_total`, and whole bucket bounds have no `.0`.
    pub(super) fn encode(self, metric: impl Metric) {
        let is_histogram = matches!(metric.metric_type(), MetricType::Histogram);
        let family = self.name.trim_end_matches("_total");
        let mut registry = Registry::with_prefix("kvdb");
        registry.register(family, self.help, metric);
        let mut lines = String::new();
        if text::encode_registry(&mut lines, &registry).is_err() {
            return tracing::error!(self.name, "cannot encode metric");
        }
        self.out.push_str(&if is_histogram {
            lines.replace(".0\"", "\"")
        } else {
            lines.replace(
                &format!(" kvdb_{family} "),
                &format!(" kvdb_{} ", self.name),
            )
        });
    }
}

/// A snapshot of a histogram, in seconds.
#[derive(Debug)]
pub(super) struct Seconds(pub(super) Histogram);

impl EncodeMetric for Seconds {
    fn encode(&self, mut encoder: MetricEncoder) -> fmt::Result {
        let buckets: Vec<_> = self
            .0
            .buckets()
            .map(|(bound, count)| {
                (
                    bound.map_or(f64::INFINITY, |bound| bound.as_secs_f64()),
                    count,
                )
            })
            .collect();
        let count = buckets.iter().map(|(_, count)| count).sum();
        encoder.encode_histogram::<NoLabelSet>(self.0.sum().as_secs_f64(), count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

/// All samples of a metric with labels.
#[derive(Debug)]
struct Labelled<M> {
    kind: MetricType,
    samples: Vec<LabelledSample<M>>,
}

impl<M: EncodeMetric> EncodeMetric for Labelled<M> {
    fn encode(&self, mut encoder: MetricEncoder) -> fmt::Result {
        self.samples
            .iter()
            .try_for_each(|sample| sample.value.encode(encoder.encode_family(&sample.labels)?))
    }

    fn metric_type(&self) -> MetricType {
        self.kind
    }
}
