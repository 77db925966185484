"""Drills for third-party S3 clients. Each writes in one region and reads in another."""

import io
import os
import random
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

import deltalake
import duckdb as database
import pyarrow
import pyarrow.parquet

from cluster import Failed, Skipped, command, running

MIB = 1 << 20
DELTA_WRITERS = 6
DELTA_APPENDS = 10


def first_and_last_node(cluster):
    """Returns a node in the first region and a node in the last region."""
    return cluster.nodes[0], cluster.nodes[-1]


def create_files(directory, gigabytes):
    """Writes the project's files and random files of 1 byte to 64 MiB. Returns the file count."""
    directory.mkdir()
    archive = subprocess.run(["git", "archive", "HEAD"], stdout=subprocess.PIPE, check=True).stdout
    subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
    remaining, number = int(gigabytes * 1e9), 0
    while remaining > 0:
        size = min(remaining, int((64 * MIB) ** random.random()))
        path = directory / "mixed" / f"folder {number % 10}" / f"é {number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(os.urandom(size))
        remaining, number = remaining - size, number + 1
    return sum(len(names) for _, _, names in os.walk(directory))


def rclone(options):
    with running(options) as cluster:
        source = cluster.directory / "source"
        count = create_files(source, options.gigabytes)
        origin, remote = (f':s3,provider=Other,env_auth=true,endpoint="{node.s3_url}":files' for node in first_and_last_node(cluster))
        config = {"RCLONE_CONFIG": str(cluster.directory / "rclone.conf")}
        # Use a low cutoff so that many files use multipart uploads.
        command("rclone", "sync", source, origin, "--transfers", 8, "--s3-upload-cutoff", "16M", **config)
        cluster.converge()
        command("rclone", "check", source, remote, "--download", "--checkers", 8, **config)
        return f"{count} files ({options.gigabytes:g} GB plus this project) uploaded to one region and verified in another"


def restic(options):
    if not shutil.which("restic"):
        raise Skipped("restic is not installed")
    with running(options) as cluster:
        source, restored = cluster.directory / "source", cluster.directory / "restored"
        count = create_files(source, gigabytes=0.1)
        origin, remote = (f"s3:{node.s3_url}/backups" for node in first_and_last_node(cluster))
        config = {"RESTIC_PASSWORD": "drill", "RESTIC_CACHE_DIR": str(cluster.directory / "cache")}
        command("restic", "init", "--repo", origin, **config)
        command("restic", "backup", "--repo", origin, source, **config)
        cluster.converge()
        command("restic", "restore", "latest", "--repo", remote, "--target", restored, **config)
        command("diff", "--recursive", "--no-dereference", source, restored / source.relative_to("/"))
        return f"{count} files backed up in one region and restored from another"


def duckdb(options):
    with running(options) as cluster:
        cluster.create_bucket("tables")
        origin, remote = first_and_last_node(cluster)
        rows, files = 100_000, 5
        for number in range(files):
            values = pyarrow.table({"n": range(number * rows, (number + 1) * rows)})
            file = io.BytesIO()
            pyarrow.parquet.write_table(values, file)
            origin.s3.put_object(Bucket="tables", Key=f"numbers/{number}.parquet", Body=file.getvalue())
        cluster.converge()
        connection = database.connect(config={"extension_directory": str(cluster.directory / "extensions")})
        method = "the httpfs extension"
        try:
            connection.execute("INSTALL httpfs; LOAD httpfs")
            connection.execute(
                f"CREATE SECRET (TYPE s3, ENDPOINT '{remote.s3_url.removeprefix('http://')}', USE_SSL false, URL_STYLE 'path', "
                "REGION 'us-east-1', KEY_ID 'anonymous', SECRET 'anonymous')"
            )
        except (database.IOException, database.HTTPException):
            # DuckDB's extension server may be unreachable.
            import s3fs

            method = "s3fs, because the httpfs extension is unavailable"
            connection.register_filesystem(s3fs.S3FileSystem(endpoint_url=remote.s3_url))
        found = connection.execute("SELECT count(*), sum(n) FROM 's3://tables/numbers/*.parquet'").fetchone()
        count = rows * files
        if found != (count, count * (count - 1) // 2):
            raise Failed(f"DuckDB returned {found[0]} rows with sum {found[1]}, which does not match the {count} rows written")
        return f"{count} rows of {files} Parquet files read in another region, through {method}"


def delta(options):
    with running(options) as cluster:
        cluster.create_bucket("tables")

        def storage(node):
            return {
                "AWS_ENDPOINT_URL": node.s3_url,
                "AWS_ALLOW_HTTP": "true",
                "AWS_REGION": "us-east-1",
                "AWS_ACCESS_KEY_ID": "anonymous",
                "AWS_SECRET_ACCESS_KEY": "anonymous",
                "aws_conditional_put": "etag",
            }

        def write(node, rows, mode):
            # Allow enough retries for every conflicting commit to succeed eventually.
            retries = deltalake.CommitProperties(max_commit_retries=1000)
            values = pyarrow.table({"writer": [row[0] for row in rows], "number": [row[1] for row in rows]})
            deltalake.write_deltalake("s3://tables/log", values, mode=mode, storage_options=storage(node), commit_properties=retries)

        def append(writer):
            for number in range(DELTA_APPENDS):
                write(first_and_last_node(cluster)[writer % 2], [(writer, number)], "append")

        write(first_and_last_node(cluster)[0], [(-1, -1)], "error")
        cluster.converge()
        with ThreadPoolExecutor(DELTA_WRITERS) as pool:
            list(pool.map(append, range(DELTA_WRITERS)))
        cluster.converge()
        expected = sorted([(-1, -1), *((writer, number) for writer in range(DELTA_WRITERS) for number in range(DELTA_APPENDS))])
        for node in first_and_last_node(cluster):
            table = deltalake.DeltaTable("s3://tables/log", storage_options=storage(node))
            columns = table.to_pyarrow_table().to_pydict()
            found = sorted(zip(columns["writer"], columns["number"]))
            commits = table.version() + 1
            if found != expected or commits != len(expected):
                raise Failed(f"{node.region} has {len(found)} rows in {commits} commits after {len(expected)} single-row commits")
        return f"{DELTA_WRITERS} writers in two regions made {len(expected)} commits, and none was lost"
