const response = await fetch(`/api${location.pathname}`, { method: "POST", body: "open" });
document.querySelector("main").textContent = await response.text();
