"""Stands in for your secrets, your login and your vehicles. Anyone can log in under any name, so never deploy it."""

import os
import time
from base64 import b64encode
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

import jwt
from fastapi import APIRouter, Header, HTTPException
from fastapi.responses import FileResponse

FOLDER = Path(__file__).parent
TOKEN_LIFETIME_S = 86400
STOPS = {"Depot": (20, 50), "Harbour": (90, 50), "Market": (50, 30), "Airport": (80, 10), "Station": (10, 10)}


@dataclass(frozen=True)
class Vehicle:
    x: int
    y: int
    stops: tuple[str, ...] = ()
    is_shuttle: bool = False

    def moved(self) -> "Vehicle":
        if not self.stops:
            return self
        x, y = STOPS[self.stops[0]]
        if x != self.x:
            return replace(self, x=self.x + (1 if x > self.x else -1))
        if y != self.y:
            return replace(self, y=self.y + (1 if y > self.y else -1))
        return replace(self, stops=self.stops[1:] + (self.stops[:1] if self.is_shuttle else ()))


def secret(name: str) -> str:
    file = FOLDER / name
    if not file.exists():
        file.touch(0o600)
        file.write_text(f"whsec_{b64encode(os.urandom(32)).decode()}")
    return file.read_text().strip()


LOGIN_KEY = jwt.Key.load(secret("login.key"), "HS256")
EVENTS_KEY = secret("events.key")
vehicles = {
    "bus-1": Vehicle(10, 20, ("Airport", "Station"), is_shuttle=True),
    "bus-2": Vehicle(80, 40, ("Market", "Depot", "Harbour"), is_shuttle=True),
    "van-1": Vehicle(30, 40),
    "van-2": Vehicle(60, 20),
    "van-3": Vehicle(70, 40),
}
site = APIRouter()


@site.get("/")
async def page() -> FileResponse:
    return FileResponse(FOLDER / "index.html")


@site.get("/stops")
async def stops() -> dict[str, tuple[int, int]]:
    return STOPS


@site.post("/login")
async def log_in(name: str) -> str:
    now = int(time.time())
    claims = {"sub": name, "dispatcher": name != "guest", "iat": now, "exp": now + TOKEN_LIFETIME_S}
    return jwt.encode(claims, LOGIN_KEY)


async def current_user(authorization: Annotated[str, Header()] = "") -> str:
    try:
        claims = jwt.decode(authorization.removeprefix("Bearer "), LOGIN_KEY, ["HS256"])
    except jwt.InvalidTokenError:
        raise HTTPException(401) from None
    return str(claims["sub"])
