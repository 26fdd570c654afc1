"""Records the coprocessor requests that TiDB sends for tidb.sql, and writes them to tidb.txt.

    pip install grpcio grpcio-tools pymysql
    python3 record.py TINYKV TIDB_SERVER

The script starts TiDB on tinykv, with a proxy in front of the store, and a second TiDB on its
built-in store. The second server is the reference, and pushes no computation down. The script runs
each statement on both. It writes the recording only if the rows, the error codes and the warning
codes are the same. All servers listen on fixed loopback ports.

tidb.txt has one item per line, with binary data in hex:

    # SQL                 the statement that sent the following requests
    put KEY VALUE         a pair in the ranges of the next request
    delete KEY            a pair that is no longer there
    plan DAG_REQUEST      the plan of the following requests
    scan ROWS RANGE...    a request, with its paging size and its ranges as START-END
    result DATA [RANGE]   the SelectResponse, and the range that it covers

TiDB receives its rows in the chunk encoding. The proxy repeats each request for the default
encoding, and records that response. The tests compare both encodings with it.
"""

import contextlib
import importlib
import socket
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pymysql

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[4]
sys.path += [str(ROOT / "proto"), str(ROOT / "dev/sql-diff")]
catalog = importlib.import_module("catalog")
coprocessor = grpc.protos("tikv/coprocessor.proto")
kvrpcpb = grpc.protos("tikv/kvrpcpb.proto")
tipb = grpc.protos("tipb/select.proto")

SCHEDULER, STORE, PROXY, TIDB, REFERENCE = 2379, 20160, 20260, 4000, 4001
DAG_REQUEST = 103
# The field chunk_memory_layout of a big-endian client, which gets the default encoding.
BIG_ENDIAN = bytes.fromhex("72020801")
# The statement flag of TiDB's own background queries.
INTERNAL = 1 << 11
# The IDs of system tables count down from 2^48, so their keys sort after this one.
SYSTEM_TABLES = b"t\x80\x00\x80"
# Without batching, each request is a call of its own. The cache would hide repeated requests.
TIDB_CONFIG = "[tikv-client]\nmax-batch-size = 0\n[tikv-client.copr-cache]\ncapacity-mb = 0\n"
# The built-in store has faults of its own: for example, it ignores partition_by. These statements
# make the reference server compute everything itself.
NO_PUSHDOWN = """
INSERT INTO mysql.expr_pushdown_blacklist (name, store_type) VALUES {};
INSERT INTO mysql.opt_rule_blacklist VALUES ('topn_push_down'), ('derive_topn_from_window');
ADMIN RELOAD EXPR_PUSHDOWN_BLACKLIST;
ADMIN RELOAD OPT_RULE_BLACKLIST;
"""
# The reference server warns that it cannot follow a hint to push an aggregate down.
INAPPLICABLE_HINT = "1815"


class Recorder(grpc.GenericRpcHandler):
    """Forwards unary calls to the store, and records the DAG requests on user tables."""

    def __init__(self):
        self.store = grpc.insecure_channel(f"127.0.0.1:{STORE}")
        self.lock = threading.Lock()
        self.lines, self.pairs, self.plan, self.statement = [], {}, None, None

    def service(self, details):
        def forward(data, context):
            try:
                response = self.store.unary_unary(details.method)(data)
            except grpc.RpcError as error:
                context.abort(error.code(), error.details())
            if details.method == "/tikvpb.Tikv/Coprocessor":
                request = coprocessor.Request.FromString(data)
                with self.lock:
                    self.record(request)
            return response

        return grpc.unary_unary_rpc_method_handler(forward)

    def record(self, request):
        if request.tp != DAG_REQUEST:
            return
        is_internal = tipb.DAGRequest.FromString(request.data).flags & INTERNAL
        if is_internal or request.ranges[0].start >= SYSTEM_TABLES:
            return
        repeated = coprocessor.Request.FromString(request.SerializeToString())
        repeated.data += BIG_ENDIAN
        data = self.store.unary_unary("/tikvpb.Tikv/Coprocessor")(repeated.SerializeToString())
        response = coprocessor.Response.FromString(data)
        if not response.data:
            return
        if self.statement:
            self.lines.append(f"# {self.statement}")
            self.statement = None
        for bounds in request.ranges:
            self.record_pairs(request, bounds)
        if self.plan != request.data:
            self.plan = request.data
            self.lines.append(f"plan {request.data.hex()}")
        ranges = " ".join(map(range_text, request.ranges))
        covered = f" {range_text(response.range)}" if response.HasField("range") else ""
        self.lines.append(f"scan {request.paging_size} {ranges}")
        self.lines.append(f"result {response.data.hex()}{covered}")

    def record_pairs(self, request, bounds):
        """Records how the pairs in a range differ from those that were recorded before."""
        if bounds.start == bounds.end:
            return
        scan = kvrpcpb.ScanRequest(
            context=request.context,
            start_key=bounds.start,
            end_key=bounds.end,
            version=request.start_ts,
            limit=10_000,
        )
        data = self.store.unary_unary("/tikvpb.Tikv/KvScan")(scan.SerializeToString())
        found = {pair.key: pair.value for pair in kvrpcpb.ScanResponse.FromString(data).pairs}
        for key in [key for key in self.pairs if bounds.start <= key < bounds.end]:
            if key not in found:
                del self.pairs[key]
                self.lines.append(f"delete {key.hex()}")
        for key, value in found.items():
            if self.pairs.get(key) != value:
                self.pairs[key] = value
                self.lines.append(f"put {key.hex()} {value.hex()}")


def range_text(bounds):
    return f"{bounds.start.hex()}-{bounds.end.hex()}"


@contextlib.contextmanager
def running(command, port, directory):
    """Runs a server while the context is open. Entering waits until the port is open."""
    log = directory / f"{port}.log"
    with log.open("a") as output:
        process = subprocess.Popen(command, cwd=directory, stdout=output, stderr=output)
    try:
        while process.poll() is None:
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", port)) == 0:
                    break
            time.sleep(0.2)
        else:
            sys.exit(f"{command[0]} exited:\n{log.read_text()[-4000:]}")
        yield
    finally:
        process.kill()
        process.wait()


def outcome(connection, statement):
    """Returns the rows and warning codes of a statement, or its error code. Then the details."""
    with connection.cursor() as cursor:
        try:
            cursor.execute(statement)
        except pymysql.MySQLError as error:
            return error.args[0], error.args[1]
        rows = list(cursor.fetchall())
        cursor.execute("SHOW WARNINGS")
        warnings = cursor.fetchall()
    if not statement.startswith("SELECT"):
        return None, ""
    if "ORDER BY" not in statement.rpartition(")")[2]:
        rows.sort(key=repr)
    return (rows, {code for _, code, _ in warnings} - {INAPPLICABLE_HINT}), warnings


def compare(recorder):
    """Runs the statements on both servers, and returns the number of different outcomes."""
    ours, reference = (
        pymysql.connect(host="127.0.0.1", port=port, user="root", autocommit=True, conv={})
        for port in (TIDB, REFERENCE)
    )
    differences = 0
    for statement in (HERE / "tidb.sql").read_text(encoding="utf-8").splitlines():
        if not statement or statement.startswith("--"):
            continue
        recorder.statement = statement
        actual, expected = outcome(ours, statement), outcome(reference, statement)
        if actual[0] != expected[0]:
            differences += 1
            print(f"{statement}\n  tinykv:    {actual}\n  reference: {expected}")
        elif isinstance(actual[0], int):
            print(f"{statement}\n  fails on both: {actual}")
    return differences


def main(tinykv, tidb):
    recorder = Recorder()
    proxy = grpc.server(ThreadPoolExecutor(32), handlers=[recorder])
    proxy.add_insecure_port(f"127.0.0.1:{PROXY}")
    proxy.start()
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (directory / "tidb.toml").write_text(TIDB_CONFIG)

        def start_tidb(port, *flags):
            addresses = ["--host=127.0.0.1", f"-P={port}", "--report-status=false"]
            files = [
                "--config=tidb.toml",
                f"--socket={port}.sock",
                f"--temp-dir={directory}/{port}",
            ]
            stack.enter_context(running([tidb, *addresses, *files, *flags], port, directory))

        advertised = f"--config=server.advertise-addr=127.0.0.1:{PROXY}"
        stack.enter_context(running([tinykv, "dev", "--memory", advertised], STORE, directory))
        rows = ", ".join(f"('{name}', 'tikv')" for name in catalog.BLACKLIST)
        (directory / "reference.sql").write_text(NO_PUSHDOWN.format(rows))
        start_tidb(TIDB, "--store=tikv", f"--path=127.0.0.1:{SCHEDULER}")
        start_tidb(
            REFERENCE, "--store=unistore", "--path=unistore", "--initialize-sql-file=reference.sql"
        )
        differences = compare(recorder)
    proxy.stop(None)
    if differences:
        sys.exit(f"{differences} statements have different outcomes")
    (HERE / "tidb.txt").write_text("\n".join([*recorder.lines, ""]), encoding="utf-8")


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(*(str(Path(path).resolve()) for path in sys.argv[1:]))
