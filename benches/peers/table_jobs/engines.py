"""The peers' side of `run.py`. Each command is a process, so that its peak memory is its own.

usage: engines.py (generate | duckdb JOB OUTPUT | polars JOB OUTPUT | compare FOUND EXPECTED)
"""

import importlib
import os
import sys
import time
from typing import Any

KEYS = ["city", "channel", "product", "day", "store", "size"]
SALE = ["id", "day", "time", "price", "city"]

# `hash(i, n)` is the random number of row `i` for column `n`. A cube makes small values common.
GENERATE = """
create macro pick(i, n, count) as (hash(i * 64 + n) % count::ubigint)::bigint;
create macro skewed(i, n, count) as floor((pick(i, n, 1000000) / 1e6) ** 3 * count)::bigint;
copy (
    select
        i as id,
        date '2024-01-01' + pick(i, 1, 30)::int as day,
        to_timestamp(1700000000) + to_microseconds(pick(i, 2, 30000000000000)) as time,
        (pick(i, 3, 100000) / 100)::decimal(12, 2) as price,
        'city ' || pick(i, 4, 100) as city,
        pick(i, 5, 1000) as amount,
        skewed(i, 6, 200000) as customer,
        ['web', 'shop', 'phone'][1 + pick(i, 7, 3)] as channel,
        'product ' || pick(i, 8, 10) as product,
        pick(i, 9, 4)::int as store,
        pick(i, 10, 2)::int as size,
        'https://example.org/' || md5(skewed(i, 11, 1000000)::text) as url,
        pick(i, 12, 1000000) as session
    from range(2000000) rows(i)
) to 'events.parquet';
copy (select i as customer, 'country ' || pick(i, 0, 50) as country from range(200000) rows(i))
    to 'customers.parquet';
copy (select {sale} from 'events.parquet' where id < 666666) to 'sales.csv';
copy (select {wide} from range(250000) rows(i)) to 'wide.parquet';
copy (select 'city ' || pick(i, 4, 100) as city, pick(i, 5, 1000) as amount
    from range(20000000) rows(i)) to 'large.parquet';
copy (
    select
        i as id,
        timestamp '2025-01-01' + to_seconds(pick(i, 20, 31536000)) as start,
        'Station at the corner of ' || skewed(i, 21, 5000) || ' Road' as station,
        ['single', 'day pass', 'yearly subscription'][1 + pick(i, 22, 3)] as plan,
        pick(i, 23, 4000000) / 1e5 as km,
        if(pick(i, 24, 10) > 0, (pick(i, 25, 5000) / 100)::decimal(12, 2), null) as fare,
        if(pick(i, 26, 20) = 0, 'said "late", ref ' || md5(i::text), null) as note
    from range(2000000) rows(i)
) to 'trips.parquet';
copy (from 'trips.parquet' where id < 1000000) to 'trips.csv';
copy (from 'trips.parquet' where id < 1000000) to 'trips.jsonl' (format json);
"""

SQL = {
    "copy": f"select {', '.join(SALE)} from 'events.parquet'",
    "wide": "from 'wide.parquet' where n1 % 4 != 0",
    "latest": f"""select {', '.join(SALE)} from 'events.parquet'
        order by time desc, id desc limit 10""",
    "sum": "select city, sum(amount)::bigint as amount from 'events.parquet' group by all",
    "join": """select country, sum(amount)::bigint as amount
        from 'events.parquet' join 'customers.parquet' using (customer) group by all""",
    "convert": "from read_csv('sales.csv', types = {'price': 'decimal(12, 2)'})",
    "six-keys": f"""select {', '.join(KEYS)}, sum(amount)::bigint as amount
        from 'events.parquet' group by all""",
    "substring": "select count(*) as n from 'events.parquet' where contains(url, 'abc')",
    "frequent": """select url, count(*) as n from 'events.parquet'
        group by all order by n desc, url desc limit 10""",
    "distinct": "select count(distinct session) as n from 'events.parquet'",
    "long-keys": "select station, sum(id)::bigint as id from 'trips.parquet' group by all",
    "large-sum": "select city, sum(amount)::bigint as amount from 'large.parquet' group by all",
    "csv": "from read_csv('trips.csv', types = {'fare': 'decimal(12, 2)'})",
    "json": """from read_json('trips.jsonl', columns = {id: bigint, start: timestamp,
        station: text, plan: text, km: double, fare: 'decimal(12, 2)', note: text})""",
    "sort": "from 'trips.parquet' order by km, id",
    "spilled-sort": "from 'trips.parquet' order by km, id",
}


def connect() -> Any:
    database = importlib.import_module("duckdb").connect(config={"threads": 2})
    database.execute("set enable_progress_bar = false; set timezone = 'UTC'")
    return database


def generate() -> None:
    # The columns have 10 to 10 million distinct values.
    wide = [f"pick(i, {n}, {10 ** (1 + n % 7)}) as n{n}" for n in range(16)]
    wide += [f"pick(i, {16 + n}, {10 ** (1 + n % 7)}) / 100 as x{n}" for n in range(16)]
    wide += [f"'text ' || pick(i, {32 + n}, {10 ** (1 + n % 7)}) as s{n}" for n in range(8)]
    connect().execute(GENERATE.format(sale=", ".join(SALE), wide=", ".join(wide)))


def run_duckdb(job: str, output: str) -> None:
    database = connect()
    start = time.process_time()
    database.execute(f"copy ({SQL[job]}) to '{output}' (format parquet)")
    print(time.process_time() - start)


def run_polars(job: str, output: str) -> None:
    os.environ["POLARS_MAX_THREADS"] = "2"
    pl = importlib.import_module("polars")
    start = time.process_time()
    events, total, count = pl.scan_parquet("events.parquet"), pl.sum("amount"), pl.len()
    types = {"day": pl.Date, "time": pl.Datetime("us", "UTC"), "price": pl.Decimal(12, 2)}
    trips = pl.scan_parquet("trips.parquet")
    trip = {"id": pl.Int64, "start": pl.Datetime("us"), "station": pl.String, "plan": pl.String}
    trip |= {"km": pl.Float64, "fare": pl.Decimal(12, 2), "note": pl.String}
    frames = {
        "copy": events.select(SALE),
        "wide": pl.scan_parquet("wide.parquet").filter(pl.col("n1") % 4 != 0),
        "latest": events.select(SALE).sort("time", "id", descending=True).head(10),
        "sum": events.group_by("city").agg(total),
        "join": events.join(pl.scan_parquet("customers.parquet"), on="customer")
        .group_by("country")
        .agg(total),
        "convert": pl.scan_csv("sales.csv", schema_overrides=types),
        "six-keys": events.group_by(KEYS).agg(total),
        "substring": events.filter(pl.col("url").str.contains("abc", literal=True)).select(
            n=count.cast(pl.Int64)
        ),
        "frequent": events.group_by("url")
        .agg(n=count.cast(pl.Int64))
        .sort("n", "url", descending=True)
        .head(10),
        "distinct": events.select(n=pl.col("session").n_unique().cast(pl.Int64)),
        "long-keys": trips.group_by("station").agg(pl.sum("id")),
        "large-sum": pl.scan_parquet("large.parquet").group_by("city").agg(total),
        "csv": pl.scan_csv("trips.csv", schema=trip),
        # Polars reads no decimals from the numbers of JSON.
        "json": pl.scan_ndjson("trips.jsonl", schema=trip | {"fare": pl.Float64}).with_columns(
            pl.col("fare").round(2).cast(trip["fare"])
        ),
        "sort": trips.sort("km", "id"),
        "spilled-sort": trips.sort("km", "id"),
    }
    # The others write Snappy too.
    frames[job].sink_parquet(output, compression="snappy")
    print(time.process_time() - start)


def compare(found: str, expected: str) -> None:
    """Fails unless both have the same columns, types and rows, in any order."""
    database = connect()
    a, b = (
        database.read_parquet(f"{path}/*.parquet" if os.path.isdir(path) else path)
        for path in (found, expected)
    )
    if (a.columns, a.types) != (b.columns, b.types):
        sys.exit(f"{found} has {a.columns} {a.types} instead of {b.columns} {b.types}")
    if len(a) != len(b) or len(database.sql("from a except all from b")) > 0:
        sys.exit(f"{found} has other rows than {expected}")


if __name__ == "__main__":
    commands: dict[str, Any] = {
        "generate": generate,
        "duckdb": run_duckdb,
        "polars": run_polars,
        "compare": compare,
    }
    commands[sys.argv[1]](*sys.argv[2:])
