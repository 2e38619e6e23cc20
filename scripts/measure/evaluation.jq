# The text of docs/internals/evaluation.md. scripts/measure/evaluation passes the results of 'bazaar sweep' and 'bazaar failover'.

def fixed: (. * 100 | round) as $n | "\($n / 100 | floor).\($n % 100 + 100 | tostring | .[1:])";
def percent: "\(. * 100 | round) %";
def row: "| \(join(" | ")) |";
def ms($request; $figure): .latencies[$request][$figure].median;
def cell($request): ms($request; "mean_ms") | if . then fixed else "" end;

$sweep[0] as $sweep | $failover[0] as $failover
# One object for each probability, with the points "on" and "off".
| [$sweep.points | group_by(.probability_percent)[] | INDEX(.cache)] as $pairs
| ($pairs | map(select(.on.probability_percent > 0))) as $trading
| def average($pairs; $cache; $request): $pairs | map(.[$cache] | ms($request; "mean_ms")) | add / length;
  def ratio($request): (.on | ms($request; "mean_ms")) / (.off | ms($request; "mean_ms"));
  def change: if . < 1 then "\(1 - . | percent) less time" else "\(. - 1 | percent) more time" end;
  def overall($pairs; $request): average($pairs; "on"; $request) / average($pairs; "off"; $request) | change;
  def both($pairs; $request):
    "\(average($pairs; "on"; $request) | fixed) ms with the cache and \(average($pairs; "off"; $request) | fixed) ms without";
  # A difference between two medians counts only if the ranges of their runs do not overlap.
  def whole_run: (.on.run_ms.median / .off.run_ms.median | change)
    + if .on.run_ms.min <= .off.run_ms.max and .off.run_ms.min <= .on.run_ms.max
      then ", which is within the spread between runs" else "" end;
  def crashes($victim; rounds; $explanation): [$failover.rounds[] | select(rounds)]
    | if . == [] then "No round killed \($victim)." else
      "When \($victim) was killed, the slowest trade took \(map(.clients.trade.max_ms) | max | round) ms, "
      + "and the slowest lookup \(map(.clients.lookup.max_ms) | max | round) ms. \($explanation)" end;
# The cache has no part in order reads, so their largest difference is that of two equal things.
($trading | map(ratio("order_read") - 1 | fabs) | max | percent) as $noise |
"# Evaluation
\(if $quick == "" then "" else "\n**This was a quick run: its figures and conclusions mean nothing.**\n" end)
Is the frontend's cache worth having, and do clients notice when a replica crashes?

- **With the cache,** a lookup takes \(overall($pairs; "lookup")), and a trade \(overall($trading; "trade")). For comparison, two measurements of the same thing differ by up to \($noise).
- **A crash** only delays clients. No request failed and no order was lost, and the slowest trade took \([$failover.rounds[].clients.trade.max_ms] | max | round) ms.

`scripts/measure/evaluation` wrote this page, with the binaries in `\($binaries)`. All processes and the clients shared one machine with \($sweep.processors) cores, and used TLS and a token.

## Cache effectiveness

Each of \($sweep.clients) clients looks up one of ten stocks at random, and then trades it with a given probability. At the end, they read their orders back. We run this against two clusters, one with a cache of \($cache_size) stocks and one without a cache. The runs are interleaved, and each point is the median of \($sweep.repeats) runs of \($sweep.requests) lookups.

### What does a lookup gain?

![Lookup latency by trade probability, with and without the cache](evaluation/lookup.svg)

On average, a lookup takes \(both($pairs; "lookup")). Each hit saves the round trip from the frontend to the catalog. That is little on one machine; across a network, a hit saves the network's delay too. The client's own work and its round trip to the frontend remain, and trades compete with them for the CPU.

Every trade invalidates its stock, so you might expect frequent trades to keep the cache empty. But the frontend [refills it](leases.md#the-rules) before a client asks. A lookup misses only if it arrives just before the refill, or if its stock was evicted. Without trades, \($pairs[0].on.hits_percent.median | round) % of the lookups are hits. When \($pairs[-1].on.probability_percent) % of them lead to a trade, \($pairs[-1].on.hits_percent.median | round) % still are.

### What does a trade pay for it?

![Trade latency](evaluation/trade.svg)

A trade takes \(both($trading; "trade")). With a cache, its response must wait until the frontend has dropped the old value; otherwise the client's next lookup could be stale. The leader can send that invalidation while the replicas still store the trade, so that the two waits overlap.

### How much of this is noise?

![Order read latency](evaluation/order-read.svg)

Orders are never cached, so these two lines should coincide. They differ by up to \($noise), so a gap of that size at one point of another plot means nothing.

### Does the client finish sooner?

![Time of the whole run](evaluation/run.svg)

With the cache, a run without trades takes \($pairs[0] | whole_run). With a trade after \($pairs[-1].on.probability_percent) % of the lookups, it takes \($pairs[-1] | whole_run). A trade needs an fsync on a quorum, and takes \(average($trading; "on"; "trade") / average($trading; "on"; "lookup") | round) times as long as a lookup. So the more a client trades, the smaller is the part of its time that the cache can save.

These are the mean latencies and the time of a whole run, in milliseconds. [sweep.json](evaluation/sweep.json) also has percentiles, and the spread between runs.

| probability | hits | lookup, cache on | off | trade, on | off | order read, on | off | whole run, on | off |
|---|---|---|---|---|---|---|---|---|---|
\($pairs | map(["\(.on.probability_percent) %", "\(.on.hits_percent.median) %",
  (("lookup", "trade", "order_read") as $request | (.on, .off) | cell($request)), (.on, .off).run_ms.median] | row) | join("\n"))

## Crashes

Five clients look up stocks and trade after half of the lookups. They do not retry. In each of \($failover.rounds | length) rounds, one replica is killed with `kill -9`, and restarted two seconds later.

![The slowest trades and lookups over time, with the periods in which a replica was down](evaluation/failover.svg)

### Can clients notice a crash?

Only as a delay: \($failover.failed) of \([$failover.rounds[].clients | .lookup.count + .trade.count] | add) requests failed. While there is no leader, the frontend holds the trades. It then sends them to the new leader with the same keys, so none is executed twice.

\(crashes("the leader"; .victim == .leader; "Such a crash needs an election, which starts as soon as the followers see the leader's connections close. The rounds below tell its pause apart from other delays. A leader that hangs instead [takes longer to replace](networks.md#failover)."))

\(crashes("a follower"; .victim != .leader; "The leader and the other follower are still a quorum, so nothing has to wait for an election."))

### Do all replicas end with the same orders?

Yes; otherwise the script fails. Each restarted replica catches up from the leader. At the end, the digests of all replicas are compared, and each of the \([$failover.rounds[].clients.accepted] | add) acknowledged orders is read again. The output below shows these checks.

## Sample output

```text
$ bazaar workload --all-stocks --clients 5 --prob 0.4
\($workload_text)```

```text
$ bazaar failover --all-stocks --clients 5 --victim random --rounds \($failover.rounds | length)
\($failover_text)```

`FROM` and `TO` are the leader before and after the crash. `PAUSE MS` is the time around the election in which no trade at all got a response; a single trade can take longer. It starts at the last response before the crash, whereas the timeline starts at the crash itself. If a follower was killed, it is the longest such time. The median in the last line covers all rounds, also those that killed a follower."
