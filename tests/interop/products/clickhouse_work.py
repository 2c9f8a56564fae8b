"""Runs ClickHouse's engine, and serves its operations at /NAME?NUMBER: clickhouse_work.py PORT"""

import http.server
import sys

import chdb

OPERATIONS = {
    "ready": [
        "create database if not exists test",
        "create table if not exists test.map (n UInt64) engine KeeperMap('map') primary key n",
        "select 1",
    ],
    "insert": ["insert into test.map values ({0})"],
    "table": [
        "create table test.t{0} (n UInt64) engine ReplicatedMergeTree('/tables/{0}', 'a') order by n",
        "drop table test.t{0} sync",
    ],
    "list": ["select n from test.map"],
}
SESSIONS = {name: chdb.connect("engine?config-file=config.xml") for name in OPERATIONS}


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        name, number = self.path[1:].split("?")
        try:
            status, text = (
                200,
                [str(SESSIONS[name].query(query.format(number))) for query in OPERATIONS[name]][-1],
            )
        except Exception as error:
            status, text = 500, str(error)
        self.send_response(status)
        self.end_headers()
        self.wfile.write(text.encode())


http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
