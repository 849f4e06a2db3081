"""Reads settings from a local copy, which follows the cluster."""

import sinew

with sinew.connect() as db, db.cache("config/") as config:
    for color in ("blue", "green"):
        config.wait_for(db.put("config/color", color))
        print(config["config/color"].decode())
    if config.age > 30:
        print("the cluster is unreachable, so the settings may be outdated")
