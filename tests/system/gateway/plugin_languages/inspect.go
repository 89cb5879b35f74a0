// A plugin that parses JSON bodies and reports on them in headers. It uses the ABI directly, so it builds without modules.
package main

import (
	"encoding/binary"
	"encoding/json"
	"regexp"
	"strconv"
	"strings"
	"unsafe"
)

const (
	proceed, pause                  = 0, 1
	requestHeaders, responseHeaders = 0, 2
	requestBody                     = 0
)

var (
	// Live data for the garbage collector to trace.
	names   = map[int]string{}
	email   = regexp.MustCompile(`\w+@\w+\.test`)
	lastOut []byte
)

//go:wasmimport env proxy_get_header_map_value
func getHeader(kind uint32, name string, data, size *uint32) uint32

//go:wasmimport env proxy_replace_header_map_value
func setHeader(kind uint32, name, value string) uint32

//go:wasmimport env proxy_get_buffer_bytes
func getBuffer(kind, start, length uint32, data, size *uint32) uint32

//go:wasmimport env proxy_get_property
func getProperty(path string, data, size *uint32) uint32

//go:wasmimport env proxy_send_local_response
func reply(status uint32, details, body, headers string, grpcStatus int32) uint32

// output returns the bytes that a host function has written to the latest allocation.
func output(call func(data, size *uint32) uint32) []byte {
	var data, size uint32
	if call(&data, &size) != 0 {
		return []byte("not found")
	}
	return lastOut[:size]
}

func header(name string) string {
	return string(output(func(data, size *uint32) uint32 { return getHeader(requestHeaders, name, data, size) }))
}

func property(name string) []byte {
	path := strings.ReplaceAll(name, ".", "\x00")
	return output(func(data, size *uint32) uint32 { return getProperty(path, data, size) })
}

//go:wasmexport proxy_abi_version_0_2_1
func abiVersion() {}

//go:wasmexport proxy_on_memory_allocate
func allocate(size uint32) unsafe.Pointer {
	lastOut = make([]byte, size)
	return unsafe.Pointer(unsafe.SliceData(lastOut))
}

//go:wasmexport proxy_on_context_create
func onContextCreate(context, parent uint32) {}

//go:wasmexport proxy_on_configure
func onConfigure(context, size uint32) uint32 {
	for number := range 5000 {
		names[number] = strconv.Itoa(number)
	}
	return 1
}

//go:wasmexport proxy_on_request_headers
func onRequestHeaders(context, count, isLast uint32) uint32 {
	if header(":path") == "/loop" {
		println("looping")
		for {
		}
	}
	setHeader(requestHeaders, "x-result", header("x-forwarded-for"))
	if isLast == 0 {
		return pause
	}
	return proceed
}

//go:wasmexport proxy_on_request_body
func onRequestBody(context, length, isLast uint32) uint32 {
	if isLast == 0 {
		return pause
	}
	body := output(func(data, size *uint32) uint32 { return getBuffer(requestBody, 0, length, data, size) })
	var items []map[string]any
	if json.Unmarshal(body, &items) != nil {
		reply(400, "invalid_json", "not JSON", "\x00\x00\x00\x00", -1)
		return pause
	}
	found := email.Match(body[:min(len(body), 40_000)])
	setHeader(requestHeaders, "x-result", strconv.Itoa(len(items))+" "+strconv.FormatBool(found))
	return proceed
}

//go:wasmexport proxy_on_response_headers
func onResponseHeaders(context, count, isLast uint32) uint32 {
	for _, name := range []string{"xds.route_name", "connection.requested_server_name", "connection.tls_version"} {
		setHeader(responseHeaders, name, string(property(name)))
	}
	for _, name := range []string{"connection.id", "response.flags"} {
		setHeader(responseHeaders, name, strconv.FormatUint(binary.LittleEndian.Uint64(property(name)), 10))
	}
	return proceed
}

func main() {}
