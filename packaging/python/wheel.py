"""Packs the Python package with a release binary.

Usage: wheel.py BINARY MODULE VERSION PLATFORM FOLDER [LICENCE_FILE...]

PLATFORM is what the binary needs, as Python calls it, such as manylinux_2_17_x86_64. Prints the path of the wheel.
"""

import base64
import hashlib
import sys
import tomllib
import zipfile
from pathlib import Path

METADATA = """\
Metadata-Version: 2.1
Name: {project[name]}
Version: {project[version]}
Summary: {project[description]}
License: {project[license]}
Requires-Python: {project[requires-python]}
Description-Content-Type: text/plain

{description}"""

WHEEL = """\
Wheel-Version: 1.0
Generator: tinykv
Root-Is-Purelib: false
Tag: cp310-abi3-{platform}
Tag: cp310-none-{platform}
Tag: py3-abi3-{platform}
Tag: py3-none-{platform}
"""


def main(binary, native, version, platform, folder, *licences):
    project = tomllib.loads((Path(__file__).resolve().parents[2] / "pyproject.toml").read_text())["project"]
    if project["version"] != version:
        sys.exit(f"pyproject.toml has the version {project['version']}, but the binary has {version}")
    entry_points = ""
    for group, entries in project["entry-points"].items():
        entry_points += f"[{group}]\n" + "".join(f"{name} = {target}\n" for name, target in entries.items())

    package = Path(__file__).parent / "tinykv"
    source = (package / "__init__.py").read_text()
    info = f"tinykv-{version}.dist-info"
    files = {
        **{f"tinykv/{module.name}": module.read_bytes() for module in sorted(package.glob("*.py*"))},
        "tinykv/py.typed": b"",
        "tinykv/_native.abi3.so": Path(native).read_bytes(),
        f"tinykv-{version}.data/scripts/tinykv": Path(binary).read_bytes(),
        f"{info}/METADATA": METADATA.format(project=project, description=source.split('"""')[1]).encode(),
        **{f"{info}/licenses/{Path(path).name}": Path(path).read_bytes() for path in licences},
        f"{info}/WHEEL": WHEEL.format(platform=platform).encode(),
        f"{info}/entry_points.txt": entry_points.encode(),
    }
    record = ""
    for name, content in files.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
        record += f"{name},sha256={digest},{len(content)}\n"
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()

    # Only the client needs CPython 3.10. Test clusters work on any Python.
    path = Path(folder) / f"tinykv-{version}-cp310.py3-abi3.none-{platform}.whl"
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED, compresslevel=6) as wheel:
        for name, content in files.items():
            # A fixed date: the same content is the same wheel.
            entry = zipfile.ZipInfo(name, (1980, 1, 1, 0, 0, 0))
            entry.external_attr = (0o100755 if "/scripts/" in name else 0o100644) << 16
            entry.compress_type = zipfile.ZIP_DEFLATED
            wheel.writestr(entry, content)
    print(path)


main(*sys.argv[1:])
