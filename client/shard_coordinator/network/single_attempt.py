"""Keeps aiohttp from repeating a request by itself.

aiohttp sends a GET, PUT or DELETE again if its connection closes before the response, and reports
only the second result. If the server has died after applying a change, that result is a refused
connection, which means that nothing was sent. Behind a load balancer, it can be another server's
refusal.
"""

import aiohttp


async def single_attempt(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Replace the errors that aiohttp would retry. Pass this in a request's `middlewares`."""
    try:
        return await send(request)
    except aiohttp.ClientConnectorError:
        raise
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise aiohttp.ClientConnectionError(str(error)) from error
