# The text of docs/internals/evaluation.md. scripts/measure/evaluation passes the results of 'bazaar sweep' and 'bazaar failover'.

def fixed: (. * 100 | round) as $n | "\($n / 100 | floor).\($n % 100 + 100 | tostring | .[1:])";
def span: "\(min | fixed) to \(max | fixed)";
def row: "| \(join(" | ")) |";
def ms($request; $figure): .latencies[$request][$figure].median;
def cell($request): ms($request; "mean_ms") | if . then fixed else "" end;

$sweep[0] as $sweep | $failover[0] as $failover
# One object for each probability, with the points "on" and "off".
| [$sweep.points | group_by(.probability_percent)[] | INDEX(.cache)] as $pairs
| def gain($request; $figure): (.off | ms($request; $figure)) / (.on | ms($request; $figure));
  def run_gain: .off.run_ms.median / .on.run_ms.median;
  def longest($victim; rounds): [$failover.rounds[] | select(rounds)] | if . == [] then "No round killed \($victim)." else
    "In the rounds that killed \($victim), the slowest trade took \(map(.clients.trade.max_ms) | max | round) ms, "
    + "and the slowest lookup \(map(.clients.lookup.max_ms) | max | round) ms." end;
"# Evaluation
\(if $quick == "" then "" else "\n**This was a quick run: its figures and observations mean nothing.**\n" end)
`scripts/measure/evaluation` wrote this page, with the binaries in `\($binaries)`. All processes and the clients ran on one machine with \($sweep.processors) cores, with TLS and a token.

## Cache effectiveness

\($sweep.clients) clients each look up one of ten stocks at random, and then trade it with a given probability. At the end they read their orders back. One cluster has a cache of \($cache_size) stocks, and another has none. Runs are interleaved; each point is the median of \($sweep.repeats) runs of \($sweep.requests) lookups.

![Lookup latency by trade probability, with and without the cache](evaluation/lookup.svg)

![Trade latency](evaluation/trade.svg)

![Order read latency](evaluation/order-read.svg)

![Time of the whole run](evaluation/run.svg)

Mean latencies and total run time, in milliseconds ([all figures](evaluation/sweep.json)):

| probability | hits | lookup, cache on | off | trade, on | off | order read, on | off | whole run, on | off |
|---|---|---|---|---|---|---|---|---|---|
\($pairs | map(["\(.on.probability_percent) %", "\(.on.hits_percent.median) %",
  (("lookup", "trade", "order_read") as $request | (.on, .off) | cell($request)), (.on, .off).run_ms.median] | row) | join("\n"))

### Observations

- **Lookups** are \($pairs | map(gain("lookup"; "mean_ms")) | span) times as fast with the cache by their mean, and \($pairs | map(gain("lookup"; "p50_ms")) | span) times by their median. A hit saves the round trip to the catalog. The client's own work and the round trip to the frontend remain.
- **Hits** are at least \($pairs | map(.on.hits_percent.median) | min) % of the lookups. After a trade, the frontend [fetches the new value](leases.md#the-rules) before a client asks for it. A lookup misses if it arrives just before that, or if its stock was evicted.
- **Trades** take \($pairs[1:] | map(1 / gain("trade"; "mean_ms")) | span) times as long with the cache, because each waits until the frontend has dropped the old value.
- **Order reads** go to the leader in both cases. They take \($pairs[1:] | map(1 / gain("order_read"; "mean_ms")) | span) times as long with the cache, which shows how noisy the measurement is.
- **The whole run** is \($pairs | map(run_gain) | span) times as fast with the cache. \([$pairs[] | select(run_gain < 1) | "\(.on.probability_percent) %"]
  | if . == [] then "No median is slower." else "It is slower at \(join(", "))." end)

## Crashes

Five clients look up stocks and trade after half of the lookups. They do not retry. In each of \($failover.rounds | length) rounds, one replica is killed with `kill -9`, and restarted two seconds later.

![The slowest trades and lookups over time, with the periods in which a replica was down](evaluation/failover.svg)

### Can clients notice a crash?

Only as a delay: \($failover.failed) of \([$failover.rounds[].clients | .lookup.count + .trade.count] | add) requests failed. The frontend holds trades until it has found the new leader, then retries them with the same keys.

- \(longest("the leader"; .victim == .leader))
- \(longest("a follower"; .victim != .leader))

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
